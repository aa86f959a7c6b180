"""Workers on other machines, which reach the launcher through one port.

| file | job |
|---|---|
| `join` | `gradkv join`, on the remote machine |
| `fetch_token` | gets the token with the address and the secret |
| `takeover` | the command with which that machine continues a job whose first machine is gone |
| `token`, `stored_secret` | the join token, and the secret that lets it outlast a reboot |
| `address`, `gateway` | the launcher's one address, and what listens there |
| `join_server`, `workers` | answer each `join`; decide its rank and what it runs |
| `checkpoint_files` | brings the checkpoint to a remote worker 0 |
"""
