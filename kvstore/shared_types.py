"""Types that all layers share: keys, roles, frames, bounded numbers, and the base classes of messages."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, TypeAlias

import msgspec

from kvstore.errors import Fact, KVStoreError, from_wire, to_wire

Key: TypeAlias = int | str
Number: TypeAlias = int | float
Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
Seconds: TypeAlias = Annotated[float, msgspec.Meta(ge=-1e9)]
"""A duration; the bound refuses NaN, with which a deadline would never pass."""
Frame: TypeAlias = bytes | bytearray | memoryview
Rank: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=2**20)]
Bound: TypeAlias = Annotated[int, msgspec.Meta(ge=-1, le=2**31)]
"""A count that may be -1 for none, such as a bound of staleness."""
Shape: TypeAlias = Annotated[tuple[Count, ...], msgspec.Meta(max_length=32)]

MAX_ENTRIES = 1024
"""Chunks or keys in one message, well within what a receiver accepts (`Limits`)."""


MUST_RESTART = 3
"""Exit code of a scheduler whose job lost a worker that no other can replace, so that the whole job must restart."""


class Role(StrEnum):
    """What a process does in the job."""

    SCHEDULER = "scheduler"
    SERVER = "server"
    WORKER = "worker"


class OnStale(StrEnum):
    """What happens to an asynchronous worker or push beyond the bound of staleness."""

    BLOCK = "block"  # a worker's pull waits until the slowest one has caught up
    DROP = "drop"  # the push is not applied
    SCALE = "scale"  # the push is multiplied by bound / staleness


@dataclass(frozen=True)
class Limits:
    """The largest sizes that this process accepts. `items` and `frames` are counts, and the others are bytes."""

    header: int = 4 << 20
    text: int = 1 << 20
    items: int = 1 << 16
    frames: int = 4097
    frame: int = 4 << 20


class Entry(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Base of what occurs many times in a message: an array on the wire. The garbage collector need not track it."""


class Tagged(msgspec.Struct, frozen=True, tag_field="type", kw_only=True, forbid_unknown_fields=True):
    """Base of all messages: a map that says its type."""


class WorkerRequest(Tagged, frozen=True, kw_only=True):
    """What a worker of this `rank` asks; the answer has the same `sequence`."""

    sequence: Count
    rank: Rank


class PatientRequest(WorkerRequest, frozen=True, kw_only=True):
    """A request that may have to wait for other workers, up to `timeout` seconds."""

    timeout: Seconds


class Failure(Entry, frozen=True):
    """An error on its way to another process: class name in `errors`, text, facts."""

    error: str
    text: str
    facts: dict[str, Fact] = {}

    @classmethod
    def of(cls, error: BaseException) -> Failure:
        return cls(*to_wire(error))

    def to_error(self) -> KVStoreError:
        return from_wire(self.error, self.text, self.facts)


BROADCAST = "broadcast/"
"""The prefix of keys through which a binding gives all ranks rank 0's tensors."""
SETTINGS_TOPIC = "the settings of "
"""The prefix of an all-gather's topic if workers that join later are given its result."""
LAST_STEP_TOPIC = "ending at step "
"""The prefix of an all-gather of step counts, which ends early once any worker is at a later step."""
