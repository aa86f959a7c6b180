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
        """The handle's group of this replica's processes."""
        return self._handle.replica_group

    @property
    def schedules(self) -> Any:
        """The handle's object that sets learning-rate schedulers from the job's progress."""
        return self._handle.schedules

    def first_replica_value(self, value: Any, topic: str) -> Any:
        """Return the first replica's `value`, through the handle's collective named `topic`."""
        return self._handle.first_replica_value(value, topic)

    def set_final_note(self, note: Any) -> None:
        """Set the value that this replica sends to the others in `finish`."""
        self._handle.set_final_note(note)

    def final_notes(self) -> dict[int, Any]:
        """Return the notes that the replicas sent in the last `finish`, by replica."""
        return self._handle.final_notes()

    def share_samples(self, size: Any, seed: int, per_step: Any, settings: Any = None) -> Any:
        """Forward to the handle's `share_samples`, which divides `size` samples among the job's workers."""
        return self._handle.share_samples(size, seed, per_step, settings)

    def register_missing_state(self, *stateful_objects: Any) -> None:
        """Call `register_state` for each of these objects that is not registered yet."""
        for stateful in self._handle.unregistered(stateful_objects):
            self.register_state(stateful)
