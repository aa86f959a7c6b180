"""`LocalSteps`: DiLoCo for a PyTorch model.

A replica is a set of processes that train one copy of the model together, under DDP or FSDP2, or a single process. Its
first process is the leader. A worker is a process that has a store and runs the rounds. The leader is the only worker,
and the other processes are followers. Only under FSDP2 with `torchrun` alone is every process a worker, of a job for
its shard.

| file | job |
|---|---|
| `binding` | the public class, which every process has |
| `framework_handle` | the additional interface that the bindings of frameworks use |
| `steps` | the loop: a step, a round, the end of a run, and the end of every load |
| `model` | the script's parameters, DDP wrappers and optimizers |
| `link` | gives all processes of a replica the outcome of each call of their worker |
| `statistics` | the counters of `stats` |
| `averages` | the script's moving averages of the weights |
| `closing` | closes a `LocalSteps`, even after it was freed |
| `store_view` | `local.kvstore` in a replica of several processes |
| `collectives` | warns of a script's frequent collectives between replicas |
| `replica/` | which processes form a replica under DDP or FSDP2, and their collectives |
| `worker/` | the rounds, in a process that is a worker |
| `optim/` | the inner optimizers and their learning-rate schedulers |
| `data/` | `share_data` and `ElasticSampler` |
| `checkpoint/` | saves and restores the state of all of these |
| `edits/` | detects weights that the script loads or edits |
"""

from kvstore.bindings.torch.local_steps.binding import LocalSteps

__all__ = ["LocalSteps"]
