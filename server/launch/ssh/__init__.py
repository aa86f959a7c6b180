"""Starts the remote workers of a job over ssh: `gradkv launch -H`."""
