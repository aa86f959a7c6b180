"""Shares a dataset among workers that may join and leave.

| file | job |
|---|---|
| `order` | the seeded permutation of each epoch |
| `ledger` | the state that all workers agree on: how far each shard is read, and which worker reads it next |
| `reader` | one worker's draws between two rounds |
| `stream` | the ledger and the reader for shards of unknown length |
| `plan`, `progress` | decide at which step the job ends, and measure its progress until then |
| `joiners` | decides whether a late joiner still helps |
| `piggyback` | sends the ledger with the rounds |
| `saved` | the stored form of the ledger and a reader |
"""
