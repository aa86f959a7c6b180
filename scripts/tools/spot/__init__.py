"""Runs a fine-tuning job on machines that come, go and fail. `soak.py` and `tests/spot/` use it.

| file | job |
|---|---|
| `plan` | the settings of a job and its events; the plan of a seed |
| `machines` | machines with a network, a host name and a disk of their own |
| `driver` | runs a plan: starts the machines, lets the training advance, and causes the events |
| `history` | the log that the training processes write, and the gate at which they wait |
| `checks` | the invariants of a finished run |
| `loops/` | the training scripts, as users write them; `task` has their model and data |
| `probe` | runs one of these scripts, and records it from the outside |
| `evaluate` | loads the saved models |
"""
