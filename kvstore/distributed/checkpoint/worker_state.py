"""`WorkerState`, the checkpoint code's view of one worker, and the codec state that this worker saves."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from kvstore.checkpoint.registry import Registry
from kvstore.compression.registry import codec_named
from kvstore.distributed.calls import OperationRunner
from kvstore.distributed.key import DistKey
from kvstore.distributed.settings import JobSettings
from kvstore.errors import KVStoreError
from kvstore.shared_types import Key
from kvstore.values.state import CODEC, RESIDUAL, SERVER_INCREMENTS, Arrays

WORKERS = "workers"
"""The field of `Checkpoint.extra` that says how many workers the file's sums of increments came from."""


@dataclass(frozen=True)
class WorkerState:
    """One worker's keys, registry and connections. `live` has the ranks that take part in a save or load."""

    calls: OperationRunner
    settings: JobSettings
    keys: Mapping[Key, DistKey]
    registry: Registry
    rank: int
    num_workers: int
    live: tuple[int, ...]

    @property
    def leads(self) -> bool:
        """Whether this is the lowest live rank, which writes and reads the servers' state."""
        return self.rank == min(self.live)

    @property
    def all_live(self) -> bool:
        """Whether all ranks of the job are in `live`, which was fixed when this object was created."""
        return len(self.live) == self.num_workers

    def rounds(self) -> dict[Key, int]:
        """Return each key's number of rounds, including those before this job."""
        return {key.key: key.rounds_in_all for key in self.keys.values()}

    def codec_states(self, increments: bool) -> dict[Key, Arrays]:
        """Return the `codec_state` of each key that has any."""
        return {key.key: arrays for key in self.keys.values() if (arrays := codec_state(key, increments))}


def codec_state(key: DistKey, increments: bool) -> Arrays:
    """Return a key's residual and codec state, under the names that they have in a checkpoint.

    The state of a codec that sends increments is included only with `increments`. Such a codec (`ef21`) pushes the
    change of a gradient, and the servers keep the sum of these changes. That sum is valid only together with the
    codec's state on every rank, so a checkpoint has both or neither.
    """
    return {
        name if name == RESIDUAL else CODEC + name: array
        for name, array in key.encoder.state().items()
        if increments or not is_increment_state(name)
    }


def is_increment_state(name: str) -> bool:
    """Return whether the array `name` of `KeyEncoder.state` belongs to a codec that sends increments.

    Such a name is "state/CODEC/...", for a codec that `accumulates`. An unknown codec gives False.
    """
    if not name.startswith("state/"):
        return False

    # The name's second component is that of the codec.
    try:
        return codec_named(name.split("/")[1]).accumulates
    except KVStoreError:
        return False


def has_increments(names: Iterable[str]) -> bool:
    """Return whether these names of a key's arrays include the servers' sum of increments."""
    return any(name.startswith(SERVER_INCREMENTS) for name in names)
