"""`LocalSteps`: DiLoCo for a PyTorch model.

A replica is a set of processes that train one copy of the model together, under DDP or FSDP2, or a single process. Its
first process is the leader. A worker is a process that has a store and runs the rounds. Under DDP the leader is the
only worker, and the other processes are followers. Under FSDP2 every process is a worker.

| file | job |
|---|---|
| `binding` | the public class, which every process has |
| `layout` | decides which processes form replicas, and which are workers |
| `wrappers` | finds DDP and FSDP2 around a model, and narrows DDP to a replica |
| `exclusion` | finds the tensors that DDP leaves to each rank |
| `replica` | collectives within a replica |
| `worker` | the rounds, in a process that is a worker |
| `notices` | lets workers inform each other without waiting |
| `checks` | verifies after a round that all workers saved a checkpoint, or edited frozen parameters |
| `final_state` | gives all workers the same `state_dict` in `finish` |
| `recovery` | resets optimizers and buffers after a replica was left out of a round |
| `sampler`, `samples` | `ElasticSampler`, and each process's part of its replica's samples |
| `store_view` | `local.kvstore` in a replica of several processes |
| `replacement` | schedulers of a worker that replaces a lost one |

Checkpoints are written and restored in `bindings/torch/checkpoint/local_steps.py`.
"""

from kvstore.bindings.torch.local_steps.binding import LocalSteps

__all__ = ["LocalSteps"]
