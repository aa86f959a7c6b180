"""Detects and handles the weights that a script loads or edits between steps.

| file | job |
|---|---|
| `process_edits` | observes the optimizers, and finds edits of this process's tensors |
| `observer` | reports loaded weights to the worker, and equalizes edited frozen parameters |
"""
