"""Adapters that keep programs and files of earlier releases working. New code uses nothing from here.

| file | keeps working |
|---|---|
| `names`, `states` | renamed imports and entry-point groups |
| `codecs` | codecs with `check` and `decode_add` |
| `consensus` | bindings that call `run_on_all_ranks` with exchanges |
| `demo` | the command `kvstore-server demo` |
| `scaling_rules` | resumed jobs that began with the scaling rule of 0.6, 0.7 or 0.8 |
| `framework_members` | the members that PyTorch's `LocalSteps` had for the bindings of frameworks |
| `discovery` | scripts that give `LocalSteps` no `optimizer` or `ddp`: it searches the heap |
| `trainer_search` | scripts that do not `attach` their callback to the Trainer: it searches the call stack |
| `callers` | scripts that unscale or clip an incomplete accumulation without `synchronize()`: it reads the call stack |
"""
