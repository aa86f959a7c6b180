"""Adapters that keep programs and files of earlier releases working. New code uses nothing from here.

`names`: renamed imports and entry-point groups. `codecs`: codecs with `check` and `decode_add`. `journal`: the first
format of the gossip journal. `demo`: the command `kvstore-server demo`. `torch_files`: checkpoint files that were
written with `torch.save`. `discovery`: searches for the PyTorch objects that a binding was not given.
`callers`: readers of `DistributedOptimizer.param_groups` that do not call `synchronize`.
`trainer_search`: callbacks for the Trainer of transformers that were not attached.
"""
