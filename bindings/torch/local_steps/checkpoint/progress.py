"""A worker's *progress* in checkpoints: its weights, and the `state_dict` of `kvstore.LocalSteps`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvstore.bindings.torch.checkpoint.registered import NamedTensors
from kvstore.checkpoint.format import Checkpoint
from kvstore.local_steps.resume.periodic_checkpoint import with_unsent_progress
from kvstore.local_steps.resume.step_count import steps_after
from kvstore.store import KVStore
from kvstore.values.arrays import Template, host_view, like
from kvstore.values.dtypes import NDArray
from torch import Tensor

PROGRESS = "local steps"
"""Its entry in `Checkpoint.registered`."""
_ARRAYS = ("sent", "loaded")


def with_tensors(state: dict[str, Any]) -> dict[str, Any]:
    """Return a `state_dict` with tensors in place of its NumPy arrays, which `torch.load` refuses by default."""
    return state | {part: {key: _as_tensor(array) for key, array in state[part].items()} for part in _ARRAYS}


def progress_of(state: dict[str, Any], weights: NamedTensors) -> dict[str, Any]:
    counts = {name: value for name, value in state.items() if name not in _ARRAYS}
    arrays = {part: list(state[part].items()) for part in _ARRAYS}  # names may look like numbers
    return {"counts": counts, "arrays": arrays, "weights": weights.state_dict()}


def state_dict_in(progress: Mapping[str, Any]) -> dict[str, Any]:
    return {**progress["counts"], **{part: dict(pairs) for part, pairs in progress["arrays"].items()}}


def progress_at_last_round(store: KVStore, checkpoint: Checkpoint, names: list[str], sync_every: int) -> dict[str, Any]:
    """Return the progress for a checkpoint that has none of this worker. The store has loaded that checkpoint."""
    pulled = zip(names, store.pull(names), strict=True)
    weights = with_unsent_progress({name: host_view(one, name) for name, one in pulled}, checkpoint.registered)
    return {
        "counts": {"steps": steps_after(store, store.round, sync_every)},
        "arrays": {"sent": []},
        "weights": {"tensors": [(name, _as_tensor(array)) for name, array in weights.items()]},
        "stale": not checkpoint.registered,  # this worker has no file
    }


def _as_tensor(array: NDArray) -> Tensor:
    return like(Template(array.shape, array.dtype, "torch", "cpu"), array)
