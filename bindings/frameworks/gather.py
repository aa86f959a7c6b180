"""The former place of `kvstore.bindings.torch.checkpoint.gather`."""

from kvstore.bindings.torch.checkpoint.gather import equalize, gather_states  # TEMPORARY

__all__ = ["equalize", "gather_states"]
