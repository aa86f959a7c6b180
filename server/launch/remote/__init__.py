"""Workers on other machines, which reach the launcher through one port.

| file | purpose |
|---|---|
| `join` | `gradkv join`, on the remote machine |
| `fetch_token` | gets the token, given the address and the secret |
| `takeover` | the command with which a remote machine continues a job whose first machine is gone |
| `token`, `stored_secret` | the join token, and the stored secret that keeps it valid after a reboot |
| `address`, `gateway` | the launcher's one address, and the gateway that listens there and answers each `join` |
| `workers` | decides the rank of each `join`, and when it runs its command |
| `checkpoint_files` | transfers the checkpoint to a remote worker 0 |
"""
