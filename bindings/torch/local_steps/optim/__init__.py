"""The inner optimizers and their learning-rate schedulers, in every process.

| file | job |
|---|---|
| `optimization` | gives each optimizer and scheduler to the components below, in the order that they need |
| `optimizers` | the inner optimizers |
| `hooks` | owns their step hooks, and has the order of all actions around an update |
| `inner_scaling` | applies the factors of `auto_scale` within their steps |
| `optimizer_settings` | gives all workers the learning rate and other settings of a checkpoint |
| `round_check` | stops a job whose optimizer undoes its rounds |
| `schedules` | keeps the learning-rate schedulers at the job's step |
| `step_counter` | notices optimizer steps that no `LocalSteps.step` follows |
| `adoption` | adds an optimizer that steps the model without having been given |
| `schedule_reports` | their positions on each worker, which the rounds carry |
"""
