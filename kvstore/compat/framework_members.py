"""The members that earlier releases of PyTorch's `LocalSteps` had for the bindings of frameworks."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from kvstore.bindings.torch.local_steps.framework_handle import FrameworkHandle


class EarlierFrameworkMembers:
    """A mixin of PyTorch's `LocalSteps` that forwards its earlier members to its `FrameworkHandle`.

    The handle documents these members.
    """

    _handle: FrameworkHandle
    register_state: Callable[..., None]

    @property
    def replica_group(self) -> Any:
        return self._handle.replica_group

    @property
    def schedules(self) -> Any:
        return self._handle.schedules

    def first_replica_value(self, value: Any, topic: str) -> Any:
        return self._handle.first_replica_value(value, topic)

    def set_final_note(self, note: Any) -> None:
        self._handle.set_final_note(note)

    def final_notes(self) -> dict[int, Any]:
        return self._handle.final_notes()

    def share_samples(self, size: Any, seed: int, per_step: Any, settings: Any = None) -> Any:
        return self._handle.share_samples(size, seed, per_step, settings)

    def register_missing_state(self, *stateful_objects: Any) -> None:
        for stateful in self._handle.unregistered(stateful_objects):
            self.register_state(stateful)
