"""One worker's rounds: what it sends, and how it applies the result.

| file | job |
|---|---|
| `partition`, `assignment` | divide the model into fragments |
| `bits` | when the default codec takes more bits |
| `fragment`, `round` | the life cycle of a round, and what is kept while it is in flight |
| `facts` | the small table in which a binding tells the other workers what it has done |
| `pseudo_gradient` | the change of the weights that a round sends |
| `device` | rounds on a GPU; the only file of local steps that imports PyTorch |
| `precision` | workers whose dtype is not the job's |
| `external_updates` | warnings about weights that were loaded, not trained |
"""
