"""The model, divided into fragments: which of them are due at a step, and the operations on all of them."""

from __future__ import annotations

import logging
import zlib
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from kvstore.errors import is_aborted
from kvstore.local_steps.arrays import broadcast, checksum, read
from kvstore.local_steps.rounds.assignment import even_split, fragment_of
from kvstore.local_steps.rounds.fragment import Fragment
from kvstore.local_steps.rounds.precision import in_job_dtype, with_same_progress
from kvstore.local_steps.timing.auto_length_rule import STALENESS_DIVISOR
from kvstore.local_steps.timing.schedule import Schedule
from kvstore.piggyback import Piggyback, define_all
from kvstore.shared_types import Key
from kvstore.store import KVStore
from kvstore.values.arrays import Template, describe, host_view
from kvstore.values.dtypes import NDArray, rounded

if TYPE_CHECKING:
    from kvstore.local_steps.rounds.device import DeviceWeights

log = logging.getLogger("kvstore")


class Partition:
    """Assigns the arrays round-robin to the schedule's fragments, whose rounds are evenly staggered.

    Attributes:
        first: fragment 0, which carries the piggybacks.
        size: the number of parameters.
        templates: the shapes and dtypes of this worker's arrays. For other dtypes than the job's, see `precision`.
    """

    def __init__(
        self,
        kv: KVStore,
        arrays: Mapping[Key, Any],
        schedule: Schedule,
        outlier_factor: float | None,
        device: DeviceWeights | None,
    ) -> None:
        """All ranks call it, and get rank 0's values as their global weights."""
        self._kv = kv
        items = list(broadcast(kv, arrays).items())
        self._schedule = schedule
        self._outlier_factor = outlier_factor
        self._device = device
        count = schedule.fragments
        self._fragments = [self._new_fragment(dict(items[index::count]), index) for index in range(count)]
        self._seed: int | None = None
        """That of `assignment`, once the schedule has changed the fragments."""
        self.first = self._fragments[0]
        self._piggyback_states: Mapping[str, Any] = {}
        """Those of the last `load_state`, for piggybacks that are attached after it."""
        self._describe(arrays)

    def _describe(self, arrays: Mapping[Key, Any]) -> None:
        self.templates: dict[Key, Template] = {key: describe(array, key) for key, array in arrays.items()}
        sizes = {key: array.size for key, array in self.global_weights().items()}
        self.size = sum(sizes.values())
        if self._schedule.auto.may_split:
            self._schedule.auto.split = even_split(sizes, STALENESS_DIVISOR)
        if self._device is not None:
            self._device.note_dtypes(self.global_weights())

    def __iter__(self) -> Iterator[Fragment]:
        return iter(self._fragments)

    def follow_schedule(self) -> None:
        """Prepare the fragments that the schedule has chosen for the next step."""
        schedule = self._schedule
        seed = schedule.auto.agreement.fragment_seed  # a checkpoint may bring another one
        if schedule.update_fragments() or (schedule.fragments > 1 and self._seed not in (None, seed)):
            text = "from step %d on, delay='auto' synchronizes %d fragments in turn"
            log.info(text, schedule.steps + 1, schedule.fragments)
            self.regroup(schedule.fragments, seed)

    def regroup(self, count: int, seed: int) -> None:
        """Assign the arrays to so many fragments. Unsent progress and unapplied results are kept."""
        self.join()
        sent: dict[Key, NDArray] = {}
        external_updates: dict[Key, NDArray] = {}
        for fragment in self:
            own_sent, own_updates = fragment.state(aborted=False)
            sent |= own_sent
            external_updates |= own_updates
        groups: list[dict[Key, NDArray]] = [{} for _ in range(count)]
        for key, array in self.global_weights().items():
            groups[fragment_of(key, count, seed)][key] = array
        self.first.retain(groups[0])
        self.first.global_weights.update(groups[0])
        self._fragments[1:] = [self._new_fragment(groups[index], index) for index in range(1, count)]
        for fragment in self:
            fragment.load_state(sent, external_updates)
            fragment.local_steps = self.first.local_steps
        self._seed = seed

    def _new_fragment(self, global_weights: dict[Key, NDArray], index: int) -> Fragment:
        return Fragment(self._kv, global_weights, index, self._schedule, self._outlier_factor, self._device)

    def due(self) -> tuple[list[Fragment], list[Fragment]]:
        """Return the fragments whose round begins in the next step, and those whose round ends in it."""
        starting = []
        ending = []
        for fragment in self:
            if not fragment.global_weights and not fragment.piggybacks:
                continue  # it has no arrays
            starts, ends = self._schedule.due(fragment.index, fragment.pending is not None)
            if starts:
                starting.append(fragment)
            if ends:
                ending.append(fragment)
        return starting, ending

    def global_weights(self) -> dict[Key, NDArray]:
        return {key: array for fragment in self for key, array in fragment.global_weights.items()}

    def checksum(self) -> int:
        """Return a checksum of the global weights. No round may be in flight."""
        return checksum(self.global_weights().values())

    def dtypes_checksum(self) -> int:
        """Return a checksum of the job's dtypes."""
        return sum(zlib.crc32(f"{key} {array.dtype}".encode()) for key, array in self.global_weights().items())

    def join(self) -> None:
        """Block until no round is in flight."""
        for fragment in self:
            fragment.join()

    def pull(self) -> None:
        """Fetch the global weights outside of a round."""
        self.join()
        global_weights = self.global_weights()
        self._kv.pull(list(global_weights), out=list(global_weights.values()))

    def attach(self, *piggybacks: Piggyback, is_resumed: bool) -> None:
        """Send these tables with the first fragment's rounds, and give them the job's current state."""
        define_all(self._kv, piggybacks)
        for piggyback in piggybacks:
            self.first.piggybacks.append(piggyback)
            if piggyback is self._schedule.balancer:
                continue  # it ignores a checkpoint's speeds, which may be those of other machines
            if piggyback.table.any():  # the job has completed rounds before this worker joined
                piggyback.after_round()
            elif is_resumed:
                piggyback.load_state(self._piggyback_states.get(piggyback.name))

    def attach_schedule(self) -> None:
        """Send the schedule's tables. They come first and in its order, or one would read another's previous result."""
        tables = self._schedule.piggybacks
        attached = self.first.piggybacks
        self.attach(*(piggyback for piggyback in tables if piggyback not in attached), is_resumed=False)
        attached[:] = [*tables, *(piggyback for piggyback in attached if piggyback not in tables)]

    def add_external_updates(self, weights: Mapping[Key, Any]) -> None:
        """Have the next rounds replace these global weights."""
        for fragment in self:
            for key in fragment.global_weights:
                if key in weights:
                    fragment.external_updates[key] = host_view(weights[key], key).copy()

    def renew_external_updates(self, weights: Mapping[Any, Any]) -> None:
        """Another worker's weights may have replaced the external updates that this one has yet to send."""
        self.add_external_updates({key: weights[key] for fragment in self for key in fragment.external_updates})

    def reset(self) -> Iterator[tuple[Key, NDArray]]:
        """Discard this worker's progress, and yield the weights to continue from. No round may be in flight."""
        for fragment in self:
            yield from fragment.reset().items()

    def rebind(self, arrays: Mapping[Key, Any]) -> dict[Key, NDArray]:
        """Hold these arrays from now on. Return rank 0's values of those that are new, in name, shape or dtype."""
        known = self.templates
        unchanged = set()
        new = {}
        for key, array in arrays.items():
            template = describe(array, key)
            if key in known and (template.shape, template.dtype) == (known[key].shape, known[key].dtype):
                unchanged.add(key)
            else:
                new[key] = array
        self.join()
        added = broadcast(self._kv, new)
        for fragment in self:
            fragment.retain(unchanged)
        for key, array in added.items():
            if self._seed is not None:
                fragment = self._fragments[fragment_of(key, len(self._fragments), self._seed)]
            else:
                fragment = min(self, key=lambda fragment: len(fragment.global_weights))
            fragment.global_weights[key] = array
        self._describe(arrays)
        return added

    def accept_casts(self, arrays: Mapping[Key, Any]) -> None:
        """Follow arrays that have only changed their dtype, and keep the job's. No round may be pending."""
        for key in arrays.keys() & self.templates.keys():
            old = self.templates[key]
            new = describe(arrays[key], key)
            if new.shape == old.shape and new.dtype != old.dtype:
                self.templates[key] = new
                self.add_external_updates({key: arrays[key]})

    def in_job_dtypes(self, arrays: Mapping[Any, Any]) -> dict[Any, NDArray]:
        """Return converted copies of the arrays whose dtype is not the job's. No round may be in flight."""
        global_weights = self.global_weights()
        own = self.templates
        differing = {key: array for key, array in arrays.items() if own[key].dtype != global_weights[key].dtype}
        return {key: in_job_dtype(array, global_weights[key]) for key, array in read(differing)}

    def with_saved_progress(self, saved: Mapping[Key, Any]) -> dict[Key, NDArray]:
        """Convert the `saved` weights that had another dtype than this worker's, and keep their pseudo-gradients."""
        own = self.templates
        converted = {}
        for fragment in self:
            for key, start in fragment.global_weights.items():
                if fragment.origin(key) is start and describe(saved[key], key).dtype != own[key].dtype:
                    converted[key] = with_same_progress(host_view(saved[key], key), start, own[key].dtype)
        return converted

    def state(self, synced: bool) -> dict[str, Any]:
        """Wait for the rounds in flight, and return their part of `LocalSteps.state_dict`. Checkpoints store its names.

        `synced` says whether all workers will have the same weights, unless one of those rounds is aborted.
        """
        state: dict[str, Any] = {"sent": {}, "loaded": {}, "synced": synced}
        for fragment in self:
            aborted = is_aborted(fragment.join())
            if aborted:
                state["synced"] = False
            sent, external_updates = fragment.state(aborted)
            state["sent"] |= sent
            state["loaded"] |= external_updates
            piggyback_states = fragment.piggyback_states(aborted)
            if piggyback_states:
                state["riders"] = piggyback_states
        state["checksum"] = self.checksum()
        state["dtypes"] = self.dtypes_checksum()
        return state

    def load_state(self, state: Mapping[str, Any], store_matches: bool) -> None:
        """Continue from a result of `state`. Its rounds are dropped if the store has other global weights."""
        sent, loaded = (
            self._in_own_dtypes(state.get(part, {})) if store_matches else {} for part in ("sent", "loaded")
        )
        for fragment in self:
            fragment.load_state(sent, loaded)
        self._piggyback_states = state.get("riders", {})
        for piggyback in self.first.piggybacks:
            piggyback.load_state(self._piggyback_states.get(piggyback.name))

    def _in_own_dtypes(self, saved: Mapping[Key, Any]) -> dict[Key, NDArray]:
        own = self.templates
        return {key: rounded(host_view(saved[key], key), own[key].dtype) for key in own if key in saved}
