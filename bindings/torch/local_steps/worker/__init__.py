"""The part of `LocalSteps` in a process that is a worker of a store.

| file | job |
|---|---|
| `worker` | runs the engine on the model's tensors, and repairs the rest after each round |
| `untrained_state` | frozen parameters and untrained modules, such as an EMA teacher |
| `handover` | gives that state to a worker that has joined or was faulty |
| `final_state` | gives all workers the same `state_dict` in `finish` |
| `recovery` | resets optimizers and buffers after a replica was left out of a round |
"""
