"""One worker's rounds: how it forms and sends pseudo-gradients, and how it applies the results.

| file | job |
|---|---|
| `partition`, `assignment` | divide the model into fragments |
| `bits` | decides when the default codec uses more bits |
| `fragment`, `round` | the life cycle of a round, its pseudo-gradients, and its state while it is in flight |
| `piggybacks` | the small tables that the first fragment's rounds carry |
| `facts` | the small table in which a binding reports its saves, edits and requests to the other workers |
| `device` | rounds on a GPU; the only file of local steps that imports PyTorch |
| `precision` | conversions for workers whose dtype is not the job's |
| `external_updates` | warnings about weights that were loaded, not trained |
"""
