"""Finds the step and the weights from which a resumed job, a joiner or a late worker continues.

| file | job |
|---|---|
| `catch_up` | brings a joiner or a late worker to the job's weights and step |
| `periodic_checkpoint` | the step and the weights that a periodic checkpoint holds |
| `step_count` | maps the store's rounds to step counts |
| `run_order` | the training run of a script that a checkpoint or a joiner belongs to |
"""
