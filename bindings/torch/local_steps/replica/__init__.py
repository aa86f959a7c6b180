"""The processes that train one copy of the model together, under DDP or FSDP2.

| file | job |
|---|---|
| `placement` | decides which processes form replicas, and which are workers |
| `layout` | joins or starts the job with that placement |
| `group` | collectives within a replica |
| `wrappers` | the DDP wrappers and FSDP2 sharding of a model; narrows DDP to one replica |
| `exclusion` | finds the tensors that DDP leaves to each rank |
| `requests` | lets the leader have a function run in all processes of its replica, during a call |
| `gathered`, `shards` | show the leader's worker whole tensors of a sharded model |
"""
