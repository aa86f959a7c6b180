"""The functions of the earlier module `kvstore.bindings.torch.states`."""

from kvstore.bindings.torch.checkpoint.serialize import load_states, save_states
from kvstore.bindings.torch.communication.horovod_api import broadcast_optimizer_state, broadcast_parameters

__all__ = ["broadcast_optimizer_state", "broadcast_parameters", "load_states", "save_states"]
