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
from kvstore.config import ALLOW_MISMATCH
from kvstore.distributed.checkpoint.failures import MAX_FAILURES
from kvstore.errors import CheckpointError
from kvstore.group.mismatch import accepts_mismatch
from kvstore.values.dtypes import NDArray

log = logging.getLogger("kvstore")

VERSION = 1
"""The format version of the checkpoint's entry.

The entry is {'version': 1, 'parts': by name, 'random': by process}. Each part and each random state is a result of
`serialize`. If some state could not be saved, 'problems' lists the reasons as strings. Without that key, the entry is
whole. The bindings name the parts, and an object whose part is missing keeps its state.
"""
_NAME = "of the framework"
_SOURCE = "the framework's state in the checkpoint"


class FrameworkState:
    """The entry of periodic checkpoints that holds a framework's own state and each process's random generators.

    All processes of a replica make the same calls. As in the frameworks, the first process's parts serve all.

    State that cannot be serialized is refused before the first step of a job with checkpoints. A script's hook may need
    a step or an evaluation first, so the job fails only if the entry is not whole after `MAX_FAILURES` rounds. A later
    failure does not end the training, whose result does not depend on checkpoints. Such a checkpoint cannot be resumed.
    """

    def __init__(self, handle: FrameworkHandle, parts: Callable[[], Mapping[str, object]]) -> None:
        """Create the entry, which checkpoints include only after `register`.

        `parts` returns the framework's state to save, by name.
        """
        self._handle = handle
        self._replica = handle.replica_group
        self._entry = handle.periodic_entry(_NAME, self._collect)
        self._parts = parts
        self._random: Mapping[str, Any] | None = None
        """This process's saved random generators, until `begin_step` restores them."""
        self._needs_check = False
        """Whether the next `begin_step` has to check that the parts can be saved."""
        self._rounds = 0
        self._problems: list[str] = []
        """In the replica's first process, the state that the last collected entry lacks."""

    def register(self) -> dict[str, Any]:
        """Add the entry to periodic checkpoints, and return this replica's saved parts, or {} if it does not resume.

        The saved random generators are kept for `begin_step`. Raises CheckpointError if the saved entry is not whole.
        """
        self._needs_check = self._handle.in_leader(lambda store: store.checkpoints.steps.enabled)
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
        The first call raises CheckpointError if the job has checkpoints, and a part cannot be serialized.
        """
        if self._needs_check:
            self._needs_check = False
            self._replica.run_on_all_ranks(self._check_parts)

        # Restore them only now, since the script's start and the loader draw random numbers too.
        if self._random is not None:
            set_global_state(self._random)
            self._random = None
        if follows_round:
            self._entry.collect_again()
            self._rounds += 1
            if self._rounds == MAX_FAILURES:
                self._replica.run_on_all_ranks(self._refuse_problems)

    def _check_parts(self) -> None:
        """Raise CheckpointError in the replica's first process if a part cannot be serialized. All of them call it."""
        try:
            parts = self._parts()
        except Exception:  # A script's hook may need what only a step or an evaluation computes.
            return

        if self._replica.position == 0:
            self._problems = _serialize_parts(parts)[1]
        self._refuse_problems()

    def _refuse_problems(self) -> None:
        """Raise CheckpointError if the entry was found to lack some state."""
        if self._problems:
            raise CheckpointError(f"this job writes checkpoints, but they would lack {self._problems[0]}")

    def _collect(self) -> NDArray | None:
        """Return the serialized entry in the replica's first process, and None in the others. All of them call it.

        A part that cannot be collected or serialized is left out, and recorded as a problem. A new one is logged.
        """
        random_states = self._replica.all_gather_bytes(serialize(global_state()))

        parts: Mapping[str, object] = {}
        problems = []
        try:
            parts = self._parts()  # All processes run it, since the script's hooks may communicate.
        except Exception as error:
            problems.append(f"the framework's state, because collecting it has raised {error!r}")
        if self._replica.position > 0:
            return None

        serialized, unserializable = _serialize_parts(parts)
        problems += unserializable
        entry = {"version": VERSION, "parts": serialized, "random": random_states}
        if problems:
            entry["problems"] = problems
            if not self._problems:
                log.warning("the job cannot resume from its checkpoints while they lack %s", problems[0])
        self._problems = problems
        return serialize(entry)


def _serialize_parts(parts: Mapping[str, object]) -> tuple[dict[str, torch.Tensor], list[str]]:
    """Return the serialized parts by name, and a description of each part that cannot be serialized."""
    serialized = {}
    problems = []
    for name, part in parts.items():
        try:
            serialized[name] = torch.from_numpy(serialize([part]))
        except CheckpointError as error:
            problems.append(f"the framework's {name!r}, because {error}")
    return serialized, problems


def read(data: NDArray | bytes, position: int) -> tuple[dict[str, Any], Mapping[str, Any] | None]:
    """Deserialize an entry, and return its parts and the random generators of the process at `position`.

    The generators are None if the saved replica had no such process. Raises CheckpointError, also if the entry is not
    whole and the user has not accepted that.
    """
    saved = deserialize(data, _SOURCE)
    check_version(saved, VERSION, _SOURCE)
    if saved.get("problems") and not accepts_mismatch():
        raise CheckpointError(
            f"the checkpoint lacks {saved['problems'][0]}. Choose an empty --checkpoint-dir to start again, or set "
            f"{ALLOW_MISMATCH}=1 to resume without that state"
        )
    parts = {name: deserialize(part.numpy(), _SOURCE)[0] for name, part in saved["parts"].items()}

    # The machine may have more processes now.
    if position >= len(saved["random"]):
        return parts, None
    return parts, deserialize(saved["random"][position], _SOURCE)
