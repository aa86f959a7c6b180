"""Local steps (DiLoCo) for arrays of any library. Servers import only `outer/` and `auto_scale/rule`.

| file | job |
|---|---|
| `diloco` | the public class |
| `settings` | declares each setting, for all classes and frameworks |
| `launch_options` | converts the settings of `launch --local-steps` to and from text |
| `engine` | takes the steps and runs the rounds; the public class holds an `Engine` |
| `run_config` | the settings and the facts about the script, and the features that follow from them |
| `run_state` | everything that a worker holds for one training run |
| `step_result` | what has happened in one step |
| `loop_engine` | adds the calls of a binding that follows the script's loop, and the status after each call |
| `script_loop`, `departure` | tell the job about that loop; end it, so that the next run can use the store |
| `unmerged` | fails a process whose script has left out `finish`, or whose job has fallen short |
| `ownership`, `arrays` | configure the store; read and write the user's arrays |
| `columns` | converts typed records to the rows of a piggyback |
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
