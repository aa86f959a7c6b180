"""The functions of the earlier module `kvstore.bindings.torch.states`."""

from kvstore.bindings.torch.broadcast import broadcast_optimizer_state, broadcast_parameters
from kvstore.bindings.torch.checkpoint.serialize import load_states, save_states

__all__ = ["broadcast_optimizer_state", "broadcast_parameters", "load_states", "save_states"]
