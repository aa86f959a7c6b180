"""The channel for distant ranks: a stream of the tunnel between each pair, in place of collectives.

| file | job |
|---|---|
| `connect` | decides whether streams are needed, and opens them |
| `channel` | the sockets, and the thread that serves them |
| `mailbox` | frames messages, and decides when an exchange has ended |
"""
