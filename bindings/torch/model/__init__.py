"""Reads a model: its parameters by name, and how FSDP2 has sharded them."""
