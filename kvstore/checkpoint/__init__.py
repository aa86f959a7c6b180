"""Checkpoints on disk: the file format, the layouts of `save` and of periodic checkpoints, and checks on loading."""
