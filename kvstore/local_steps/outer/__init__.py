"""The step that the servers take with the mean pseudo-gradient.

| file | job |
|---|---|
| `optimizer` | the outer optimizer, and its default settings |
| `default_scaled_merge`, `optional_spectral_merge` | turn the mean into a step, for `outer_merge` |
| `matrices` | the part of a chunk that the merges treat as a matrix |
"""
