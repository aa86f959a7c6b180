"""Types that all layers share: keys, roles, frames, bounded numbers, and the base classes of messages."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated

import msgspec

from kvstore.errors import Fact, KVStoreError, from_wire, to_wire

type Key = int | str
type Number = int | float
type Count = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
type Seconds = Annotated[float, msgspec.Meta(ge=-1e9)]
"""A duration; the bound refuses NaN, with which a deadline would never pass."""
type Frame = bytes | bytearray | memoryview
type Rank = Annotated[int, msgspec.Meta(ge=0, le=2**20)]
type Bound = Annotated[int, msgspec.Meta(ge=-1, le=2**31)]
"""A count that may be -1 for none, such as a bound on staleness."""
type Shape = Annotated[tuple[Count, ...], msgspec.Meta(max_length=32)]

MAX_ENTRIES = 1024
"""The maximum number of chunks or keys in one message, well within the receiver's `Limits`."""


MUST_RESTART = 3
"""Exit code of a scheduler whose job lost a worker that no other can replace, so that the whole job must restart."""


class Role(StrEnum):
    """What a process does in the job."""

    SCHEDULER = "scheduler"
    SERVER = "server"
    WORKER = "worker"


class OnStale(StrEnum):
    """The policy for an asynchronous worker or push that exceeds the bound on staleness."""

    BLOCK = "block"  # A worker's pull waits until the slowest worker has caught up.
    DROP = "drop"  # The push is not applied.
    SCALE = "scale"  # The push is multiplied by bound / staleness.


@dataclass(frozen=True)
class Limits:
    """The maximum sizes of the parts of a message that this process accepts.

    `items` and `frames` are counts, and the others are bytes.
    """

    header: int = 4 << 20
    text: int = 1 << 20
    items: int = 1 << 16
    frames: int = 4097
    frame: int = 4 << 20


class Entry(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The base class of structs that occur many times in a message.

    They are encoded as compact arrays, and the garbage collector does not track them.
    """


class Tagged(msgspec.Struct, frozen=True, tag_field="type", kw_only=True, forbid_unknown_fields=True):
    """The base class of all messages, which are encoded as maps whose field `type` names their class."""


class WorkerRequest(Tagged, frozen=True, kw_only=True):
    """The base class of requests from a worker, with its `rank` and a `sequence` number that the answer repeats."""

    sequence: Count
    rank: Rank


class PatientRequest(WorkerRequest, frozen=True, kw_only=True):
    """A request that may have to wait for other workers, up to `timeout` seconds."""

    timeout: Seconds


def encodable(text: str) -> str:
    """Return `text` with its lone surrogates escaped. UTF-8 cannot encode them, but a file's name may have some."""
    return text.encode(errors="backslashreplace").decode()


class Failure(Entry, frozen=True):
    """An error in serializable form, for another process: its class name in `errors`, its message and its details."""

    error: str
    text: str
    facts: dict[str, Fact] = {}

    @classmethod
    def of(cls, error: BaseException) -> Failure:
        """Return the serializable form of an exception. One that is not a KVStoreError becomes a ServerError."""
        name, text, facts = to_wire(error)
        facts = {fact: encodable(value) if isinstance(value, str) else value for fact, value in facts.items()}
        return cls(name, encodable(text), facts)

    def to_error(self) -> KVStoreError:
        """Rebuild the exception, without raising it. An unknown class name gives a ServerError."""
        return from_wire(self.error, self.text, self.facts)


BROADCAST = "broadcast/"
"""The prefix of keys through which a binding gives all ranks rank 0's tensors."""
SETTINGS_TOPIC = "the settings of "
"""The prefix of an all-gather's topic if workers that join later are given its result."""
LAST_STEP_TOPIC = "ending at step "
"""The prefix of an all-gather of step counts, which ends early once any worker is at a later step."""
SAVE_TOPIC = "a step of save"
"""The topic of the all-gathers of `save`, which complete without the workers that have left or were lost."""
