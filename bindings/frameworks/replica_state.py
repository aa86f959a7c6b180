"""`ReplicaState`: the state that differs between replicas under accelerate and the Hugging Face Trainer."""

from __future__ import annotations

import io
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from torch import Tensor

from kvstore.bindings.torch.checkpoint.paged import load_state_dict
from kvstore.bindings.torch.checkpoint.registered import NamedTensors
from kvstore.bindings.torch.checkpoint.serialize import check_version
from kvstore.bindings.torch.model.parameters import is_sharded
from kvstore.migrations.torch_files import load_pickled

if TYPE_CHECKING:
    from torch.distributed.checkpoint.stateful import Stateful

VERSION = 2
"""The format version of `state_dict`, which is {'version': 2, 'parts': their states by name}.

Version 1 was {'bytes': a file of `torch.save`}.
"""


class ReplicaState(NamedTensors):
    """The optimizers, schedulers and gradient scaler of one replica, as one object for `save_checkpoint`.

    As `NamedTensors`, it is saved once for the replica, not by each of its processes, unless they hold different
    shards. Files record the class's name.
    """

    def __init__(self, optimizers: Iterable[Stateful], schedulers: Iterable[Stateful], scaler: Stateful | None) -> None:
        """Hold the optimizers. The schedulers and the scaler are included only if there is a scaler."""
        self._parts = {f"optimizer {number}": part for number, part in enumerate(optimizers)}

        # With a scaler, replicas skip different steps, and so their schedulers differ too.
        if scaler is not None:
            self._parts |= {f"scheduler {number}": part for number, part in enumerate(schedulers)} | {"scaler": scaler}

    @property
    def param_groups(self) -> list[dict[str, list[Tensor]]]:
        """The optimizers' groups with only their sharded parameters, by which saved shards become DTensors again."""
        groups = [group for part in self._parts.values() for group in getattr(part, "param_groups", ())]
        return [{"params": list(filter(is_sharded, group["params"]))} for group in groups]

    def state_dict(self) -> dict[str, object]:
        """Return the format version, and under "parts" the `state_dict` of each held object by name."""
        return {"version": VERSION, "parts": {name: part.state_dict() for name, part in self._parts.items()}}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load each part that `state` has, from the current format or from version 1's pickle."""
        if "bytes" in state:
            saved = load_pickled(io.BytesIO(state["bytes"].numpy()), "the optimizer state in local_steps.*.safetensors")
        else:
            check_version(state, VERSION, "the replica's optimizer state")
            saved = state["parts"]

        for name, part in self._parts.items():
            if name in saved:  # The scaler exists only in runs with float16.
                load_state_dict(part, saved[name])
