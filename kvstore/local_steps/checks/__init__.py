"""Health checks of a running job, for all bindings. They do no I/O.

| file | job |
|---|---|
| `piggyback` | sends each worker's measurements with the rounds, and collects the warnings |
| `optimizer_settings` | whether the workers train with the same learning rate, betas and weight decay |
| `pauses` | whether one worker's evaluations hold up the others |
| `update_sizes` | whether one worker's updates are far larger than the others' |
| `same_batches` | refuses workers that train on the same batches |
| `loss_curve` | whether the loss ends well above its best |

`kvstore/values/tally.py` compares the number of trained samples with the number that was requested.
"""
