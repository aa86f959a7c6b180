"""The state of `LocalSteps` for one group of arrays that are exchanged together."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from kvstore.errors import KVStoreError, NonFiniteError
from kvstore.local_steps.jumps import JumpWarnings
from kvstore.machines.handle import Handle
from kvstore.terms import Key
from kvstore.values.dtypes import NDArray


@dataclass
class Fragment:
    """Keys that are exchanged together, `shift` steps after those of the first fragment."""

    keys: list[Key]
    shift: int
    warnings: JumpWarnings
    sent: list[dict[Key, NDArray]] = field(default_factory=list)
    """The worker's values at the beginning of each round whose result is not taken up yet: two at most."""
    answer: Handle | None = None
    """The handle of the last round, which writes into the common values; None once it was waited for."""
    loaded: dict[Key, NDArray] = field(default_factory=dict)
    """The values from `set_weights` that the last round began from, until it has ended."""
    gaps: dict[Key, float] = field(default_factory=dict)
    """How far the result may be from each of them if rank 0 loaded the same."""
    borrowed: bool = False
    """Whether the last of `sent` is the worker's own memory, because it waits for the result in the same call."""
    pinned: set[Key] = field(default_factory=set)
    """Frozen keys that had nothing to send in the last round. Their outer momentum is cleared."""

    def pin(self, idle: set[Key], common: Mapping[Key, NDArray]) -> None:
        """Clear the outer momentum of frozen keys that have nothing to send, by loading their global weights once."""
        if not self.sent:  # otherwise the last result is missing, and `common` is out of date
            self.loaded |= {key: common[key].copy() for key in sorted(idle - self.pinned - self.loaded.keys(), key=str)}
            self.pinned = idle

    def keep_sent(self) -> None:
        """Copy borrowed values that are still needed, before training changes them."""
        if self.borrowed and self.sent:
            self.sent[-1] = {key: value.copy() for key, value in self.sent[-1].items()}
        self.borrowed = False


def dealt(keys: list[Key], count: int, every: int) -> list[Fragment]:
    """Deal the keys out to `count` fragments, whose rounds are spread evenly."""
    return [Fragment(keys[i::count], i * every // count, JumpWarnings(every)) for i in range(count)]


def wait_for_round(answer: Handle) -> None:
    """Wait for a round. The store's advice on a non-finite gradient, to continue, does not hold for weights."""
    try:
        answer.wait()
    except NonFiniteError as error:
        text = (
            f"the weights {error.key!r} of rank {error.rank} contain NaN or infinity, so all ranks skip this round. "
            "The servers keep the last synchronized model. To continue, restore that rank's weights and its inner "
            "optimizer's state, for example from a checkpoint"
        )
        raise NonFiniteError(text, **error.facts) from None


def is_void(answer: Handle) -> bool:
    """Wait for the end of a round, and return whether it was void."""
    try:
        answer.wait()
    except KVStoreError as error:
        return error.round is not None
    return False
