"""A worker's side of checkpoints: `save` and `periodic` write them, `load` and `resume` read them through `restore`."""
