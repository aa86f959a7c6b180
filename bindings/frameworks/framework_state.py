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
"""The format version of the checkpoint's entry.

The entry is {'version': 1, 'parts': by name, 'random': by process}. Each part and each random state is a result of
`serialize`.
"""
_NAME = "of the framework"
_SOURCE = "the framework's state in the checkpoint"


class FrameworkState:
    """The entry of periodic checkpoints that holds a framework's own state and each process's random generators.

    All processes of a replica make the same calls. As in the frameworks, the first process's parts serve all.
    """

    def __init__(self, handle: FrameworkHandle, parts: Callable[[], Mapping[str, Any]]) -> None:
        """Create the entry, which checkpoints include only after `register`.

        `parts` returns the framework's state to save, by name.
        """
        self._replica = handle.replica_group
        self._entry = handle.periodic_entry(_NAME, self._collect)
        self._parts = parts
        self._random: Mapping[str, Any] | None = None
        """This process's saved random generators, until `begin_step` restores them."""
        self._unsaved: set[str] = set()
        """The parts whose failure to be saved has already been logged."""

    def register(self) -> dict[str, Any]:
        """Add the entry to periodic checkpoints, and return this replica's saved parts, or {} if it does not resume.

        The saved random generators are kept for `begin_step`.
        """
        data = self._entry.register(_SOURCE)
        if data is None:
            return {}
        parts, self._random = read(data, self._replica.position)
        return parts

    def forget(self) -> None:
        """Discard the saved random generators, because the framework has loaded a checkpoint of its own."""
        self._random = None

    def begin_step(self, follows_round: bool) -> None:
        """Restore any saved random generators, and with `follows_round` collect the checkpoint's state again.

        By now the framework has logged, evaluated and saved for the last step, which belongs to that step's checkpoint.
        """
        # Restore them only now, since the script's start and the loader draw random numbers too.
        if self._random is not None:
            set_global_state(self._random)
            self._random = None
        if follows_round:
            self._entry.collect_again()

    def _collect(self) -> NDArray | None:
        """Return the serialized entry in the replica's first process, and None in the others. All of them call it.

        A part that cannot be collected or serialized is left out, with one warning.
        """
        random_states = self._replica.all_gather_bytes(serialize(global_state()))

        parts: Mapping[str, Any] = {}
        try:
            parts = self._parts()  # All processes run it, since the script's hooks may communicate.
        except Exception as error:  # The weights are worth saving without it.
            self._warn_once("state", error)
        if self._replica.position > 0:
            return None

        # Each part is serialized separately, so that one that fails does not lose the others.
        serialized = {}
        for name, part in parts.items():
            try:
                serialized[name] = torch.from_numpy(serialize([part]))
            except CheckpointError as error:
                self._warn_once(repr(name), error)
        return serialize({"version": VERSION, "parts": serialized, "random": random_states})

    def _warn_once(self, what: str, error: Exception) -> None:
        """Log that periodic checkpoints lack the part `what` because of `error`, once for each `what`."""
        if what not in self._unsaved:
            self._unsaved.add(what)
            log.warning("periodic checkpoints lack the framework's %s: %s", what, error)


def read(data: NDArray | bytes, position: int) -> tuple[dict[str, Any], Mapping[str, Any] | None]:
    """Deserialize an entry, and return its parts and the random generators of the process at `position`.

    The generators are None if the saved replica had no such process. Raises CheckpointError.
    """
    saved = deserialize(data, _SOURCE)
    check_version(saved, VERSION, _SOURCE)
    parts = {name: deserialize(part.numpy(), _SOURCE)[0] for name, part in saved["parts"].items()}

    # The machine may have more processes now.
    if position >= len(saved["random"]):
        return parts, None
    return parts, deserialize(saved["random"][position], _SOURCE)
