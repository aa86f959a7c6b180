"""The hook in a job of `gradkv launch`, where each machine has a process group of its own.

| file | job |
|---|---|
| `job` | recognizes such a process group, and numbers all processes: `rank_in_job` |
| `average` | averages over all of them after backward |
| `data` | divides a data loader among them |
| `store_channel` | carries the exchanges through the store |
"""
