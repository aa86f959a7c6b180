"""The code that the bindings for the Hugging Face Trainer, accelerate and Lightning share.

| file | purpose |
|---|---|
| `life_cycle` | the interface that the three bindings call: start, step, finish, save, restore |
| `compressor` | the life cycle of gradient compression |
| `local_training` | the life cycle of local steps |
| `framework_state` | puts callbacks' state and random generators into the job's periodic checkpoints |
| `replica_state` | the optimizers, schedulers and gradient scaler of a replica, as one object to save |
| `wrappers` | looks inside DDP, `torch.compile` and sharding wrappers |
| `metrics` | the metrics for the frameworks' loggers |
| `patches` | checks and patches a framework's internals; each binding lists its own in `internals.py` |
"""
