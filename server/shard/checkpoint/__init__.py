"""A server's side of checkpoints: `chunk_state` serves `save` and `load`, `periodic` and `final` write files."""
