"""Local steps (DiLoCo) for arrays of any library. Servers import only `outer/` and `auto_scale/rule`.

| file | job |
|---|---|
| `diloco` | the public class |
| `settings` | declares each setting, for all classes and frameworks |
| `launch_options` | converts the settings of `launch --local-steps` to and from text |
| `engine` | implements `step` and `finish`; the public class holds an `Engine` |
| `loop_engine` | the engine that PyTorch's worker holds, and its status after each call |
| `departure` | ends a training run of that engine, so that the next run can use the store |
| `unmerged` | fails a process whose script has left out `finish`, or whose job has fallen short |
| `ownership`, `arrays` | configure the store; read and write the user's arrays |
| `time_split` | measures how a worker's time divides into training and rounds |
| `footprint` | estimates the memory and disk space that a machine needs |
| `rounds/` | the fragments of the model, their pseudo-gradients, and the life cycle of a round |
| `outer/` | the outer optimizer, and its merges |
| `timing/` | decides when rounds begin and end, for `sync_every`, `delay` and `balance` |
| `auto_scale/` | scales the optimizers, and divides the gradient accumulation, for the number of machines |
| `resume/` | finds the step and weights from which a resumed job, a joiner or a late worker continues |
| `sampling/` | assigns the samples of a shared dataset to the workers |
| `checks/` | warnings about unequal optimizer settings, a rising loss, and long pauses |
"""
