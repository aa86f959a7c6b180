"""The code that the bindings for the Hugging Face Trainer, accelerate and Lightning share.

| file | purpose |
|---|---|
| `life_cycle` | what gradient compression and local steps have in common, and the events that drive them |
| `compressor` | gradient compression for one model |
| `local_training` | holds the settings of local steps, and starts each run in a written order |
| `local_run` | one run of local steps, and the protocol `Framework` that each binding implements for it |
| `framework_state` | puts callbacks' state and random generators into the job's periodic checkpoints |
| `replica_state` | the optimizers, schedulers and gradient scaler of a replica, as one object to save |
| `wrappers` | looks inside DDP, `torch.compile` and sharding wrappers |
| `metrics` | the metrics for the frameworks' loggers |
| `patches` | checks and patches a framework's internals; each binding lists its own in `internals.py` |
"""
