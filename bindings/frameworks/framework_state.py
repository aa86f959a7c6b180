"""`FrameworkState`: puts the rest of a framework's own checkpoint into the job's periodic ones.

The job saves the weights, optimizers, schedulers and its position. The rest is the best model so far, the callbacks'
state, counters, the loss scale and the random number generators.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any

import torch

from kvstore.bindings.torch.checkpoint.random_state import global_state, set_global_state
from kvstore.bindings.torch.checkpoint.serialize import check_version, deserialize, serialize
from kvstore.bindings.torch.local_steps.framework_handle import FrameworkHandle
from kvstore.errors import CheckpointError
from kvstore.values.dtypes import NDArray

log = logging.getLogger("kvstore")

VERSION = 1
"""Of the entry: {'version': 1, 'parts': by name, 'random': by process}. Each of those is a result of `serialize`."""
_NAME = "of the framework"
_SOURCE = "the framework's state in the checkpoint"


class FrameworkState:
    """All processes of a replica make the same calls. As in the frameworks, the first one's parts serve all."""

    def __init__(self, handle: FrameworkHandle, parts: Callable[[], Mapping[str, Any]]) -> None:
        self._replica = handle.replica_group
        self._entry = handle.periodic_entry(_NAME, self._collect)
        self._parts = parts
        self._random: Mapping[str, Any] | None = None
        self._unsaved: set[str] = set()

    def register(self) -> dict[str, Any]:
        """Return the parts that this replica had in the checkpoint from which it continues, if any."""
        data = self._entry.register(_SOURCE)
        if data is None:
            return {}
        parts, self._random = read(data, self._replica.position)
        return parts

    def forget(self) -> None:
        """The framework has loaded a checkpoint of its own."""
        self._random = None

    def begin_step(self, follows_round: bool) -> None:
        """The framework has logged, evaluated and saved for the last step, which belongs to that step's checkpoint."""
        if self._random is not None:  # not earlier, since the script's start and the loader draw numbers too
            set_global_state(self._random)
            self._random = None
        if follows_round:
            self._entry.collect_again()

    def _collect(self) -> NDArray | None:
        random = self._replica.all_gather_bytes(serialize(global_state()))
        parts: Mapping[str, Any] = {}
        try:
            parts = self._parts()  # in all processes, since the script's hooks may communicate
        except Exception as error:  # the weights are worth saving without it
            self._warn_once("state", error)
        if self._replica.position > 0:
            return None
        serialized = {}
        for name, part in parts.items():
            try:
                serialized[name] = torch.from_numpy(serialize([part]))
            except CheckpointError as error:
                self._warn_once(repr(name), error)
        return serialize({"version": VERSION, "parts": serialized, "random": random})

    def _warn_once(self, what: str, error: Exception) -> None:
        if what not in self._unsaved:
            self._unsaved.add(what)
            log.warning("periodic checkpoints lack the framework's %s: %s", what, error)


def read(data: NDArray | bytes, position: int) -> tuple[dict[str, Any], Mapping[str, Any] | None]:
    """Return an entry's parts, and the generators of the process at this position. Raises CheckpointError."""
    saved = deserialize(data, _SOURCE)
    check_version(saved, VERSION, _SOURCE)
    parts = {name: deserialize(part.numpy(), _SOURCE)[0] for name, part in saved["parts"].items()}
    if position >= len(saved["random"]):  # the machine has more processes now
        return parts, None
    return parts, deserialize(saved["random"][position], _SOURCE)
