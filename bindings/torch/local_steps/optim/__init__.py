"""The inner optimizers and their learning-rate schedulers, in every process.

| file | job |
|---|---|
| `optimizers` | the inner optimizers |
| `hooks` | owns their step hooks, and has the order of all actions around an update |
| `inner_scaling` | applies the factors of `auto_scale` within their steps |
| `optimizer_settings` | gives all workers the learning rate and other settings of a checkpoint |
| `round_check` | stops a job whose optimizer undoes its rounds |
| `schedules` | keeps the learning-rate schedulers at the job's step |
| `adoption` | adds an optimizer that steps the model without having been given |
| `schedule_reports` | their positions on each worker, which the rounds carry |
"""
