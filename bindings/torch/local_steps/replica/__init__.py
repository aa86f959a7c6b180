"""The processes that train one copy of the model together, under DDP or FSDP2.

| file | job |
|---|---|
| `layout` | decides which processes form replicas, and which are workers |
| `group` | collectives within a replica |
| `wrappers` | the DDP wrappers and FSDP2 sharding of a model; checks that they can form replicas |
| `exclusion` | finds the tensors that DDP leaves to each rank |
| `requests` | lets the leader have a function run in all processes of its replica, during a call |
| `gathered`, `shards` | show the leader's worker whole tensors of a sharded model |
| `shard_settings` | restricts the settings where each shard has its own job |
"""
