"""Local steps (DiLoCo) for arrays of any library. Servers import only `outer/` and `auto_scale/rule`.

| file | job |
|---|---|
| `diloco` | the public class |
| `settings` | declares each setting, for all classes and frameworks |
| `launch_options` | the settings of `launch --local-steps`, as text |
| `engine` | what happens in a step, and in `finish`; the public class holds one |
| `loop_engine` | the engine that PyTorch's worker holds, and its state after each call |
| `departure` | ends a run of that engine, so that the next one can use the store |
| `ownership`, `arrays` | configure the store; read and write the user's arrays |
| `time_split` | how a worker's time divides into training and rounds |
| `footprint` | the memory and disk space that a machine needs |
| `rounds/` | the fragments of the model, their pseudo-gradients, and the life cycle of a round |
| `outer/` | the outer optimizer, and its merges |
| `timing/` | when rounds begin and end, for `sync_every`, `delay` and `balance` |
| `auto_scale/` | scales the optimizers, and divides the accumulation, for the number of machines |
| `resume/` | where a resumed job, a joiner or a late worker continues |
| `sampling/` | which worker trains on which samples |
| `checks/` | warnings about unequal optimizer settings, a rising loss, and long pauses |
"""

from typing import TYPE_CHECKING

from kvstore.compat.names import moved_member

if not TYPE_CHECKING:  # type checkers would accept any name

    def __getattr__(name: str) -> object:
        return moved_member(__name__, name)
