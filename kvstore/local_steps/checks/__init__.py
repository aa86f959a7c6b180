"""A job's checks of its own claims, for all bindings. All are pure, and only warn.

| file | job |
|---|---|
| `piggyback` | sends the facts with the rounds, and collects the warnings |
| `optimizer_settings` | whether the workers train with the same learning rate, betas and weight decay |
| `pauses` | whether one worker's evaluations hold up the others |
| `update_sizes` | whether one worker's updates are far larger than the others' |
| `loss_curve` | whether the loss ends well above its best |

`kvstore/values/tally.py` compares the samples that were trained with those asked for.
"""
