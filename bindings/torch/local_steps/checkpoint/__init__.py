"""Checkpoints of `LocalSteps`: periodic ones, and those that a script saves.

| file | job |
|---|---|
| `registry` | includes each process's stateful objects in every kind of checkpoint |
| `worker` | a worker's weights and step count in them, and their format |
| `per_process` | state that differs between the processes of a replica |
| `save_and_load`, `file_names` | `save_checkpoint` and `load_checkpoint`; the names and versions of their files |
| `final_model` | one replica uploads the model for `gradkv export` |
| `floor`, `model_files` | the model's files in memory, right after the last round; the default ways to save it |
| `overrides` | distinguishes a script's own save methods from a library's |
| `verification` | checks that the saved files have every trained tensor, and adds those that they omit |
| `checkpoint_layout` | describes how a periodic checkpoint's tensors make up the model's files |
| `watched_weights` | detects whether the weights have changed since they were saved |
| `completeness` | warns if some replicas have not saved their part |
| `late_changes` | completes a periodic checkpoint with the script's changes after `step` |
"""
