"""`Partition`: divides the model into fragments, finds those that are due in a step, and operates on all of them."""

from __future__ import annotations

import logging
import zlib
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from kvstore.errors import is_aborted
from kvstore.local_steps.arrays import Arrays, broadcast_to_host, checksum, read
from kvstore.local_steps.rounds.assignment import even_split, fragment_of
from kvstore.local_steps.rounds.fragment import Fragment, pull_targets
from kvstore.local_steps.rounds.piggybacks import Piggybacks
from kvstore.local_steps.rounds.precision import in_job_dtype, with_same_progress
from kvstore.local_steps.rounds.round import RoundInFlight
from kvstore.local_steps.timing.auto_length_rule import STALENESS_DIVISOR
from kvstore.local_steps.timing.schedule import Schedule
from kvstore.shared_types import Key
from kvstore.store import Array, KVStore
from kvstore.values.arrays import Template, describe, host_view
from kvstore.values.dtypes import NDArray, rounded

if TYPE_CHECKING:
    from kvstore.local_steps.rounds.device import DeviceWeights

log = logging.getLogger("kvstore")


class Partition:
    """The model's arrays, divided among the schedule's fragments, whose rounds are evenly staggered.

    Iterating yields the fragments. Arrays are first assigned round-robin, and by a hash of their names once the
    schedule changes the number of fragments.

    Attributes:
        first: Fragment 0, which carries the piggybacks.
        size: The number of parameters.
        templates: The shapes and dtypes of this worker's arrays. For other dtypes than the job's, see `precision`.
    """

    def __init__(
        self,
        kv: KVStore,
        arrays: Mapping[Key, Array],
        global_weights: Mapping[Key, NDArray],
        schedule: Schedule,
        piggybacks: Piggybacks,
        device: DeviceWeights | None,
    ) -> None:
        """Divide the `global_weights` of this worker's `arrays` into fragments, without copying them."""
        self._kv = kv
        self._schedule = schedule
        self._piggybacks = piggybacks
        self._device = device

        # Deal the arrays out round-robin.
        items = list(global_weights.items())
        count = schedule.fragments
        self._fragments = [self._new_fragment(dict(items[index::count]), index) for index in range(count)]
        self._seed: int | None = None
        """The seed of `fragment_of`, or None while the arrays are assigned round-robin."""
        self.first = self._fragments[0]
        self._describe(arrays)

    def _describe(self, arrays: Mapping[Key, Array]) -> None:
        """Set `templates` from `arrays` and `size` from the global weights, and give the device the job's dtypes.

        If the schedule may split the model later, this also gives it the `even_split` of the arrays' sizes.
        """
        self.templates: dict[Key, Template] = {key: describe(array, key) for key, array in arrays.items()}
        sizes = {key: array.size for key, array in self.global_weights().items()}
        self.size = sum(sizes.values())

        # If the job may split the model later, find in advance a seed that gives even fragments.
        if self._schedule.config.settings.may_split:
            self._schedule.reconfigure(split=even_split(sizes, STALENESS_DIVISOR))
        if self._device is not None:
            self._device.note_dtypes(self.global_weights())

    def __iter__(self) -> Iterator[Fragment]:
        """Iterate over the fragments, in the order of their indices."""
        return iter(self._fragments)

    def follow_schedule(self) -> None:
        """Regroup the arrays if the schedule has another number of fragments, or another seed, for the next step."""
        schedule = self._schedule
        seed = schedule.auto.agreement.fragment_seed  # A checkpoint may bring another seed.
        if schedule.update_fragments() or (schedule.fragments > 1 and self._seed not in (None, seed)):
            message = "from step %d on, delay='auto' synchronizes %d fragments in turn"
            log.info(message, schedule.steps + 1, schedule.fragments)
            self.regroup(schedule.fragments, seed)

    def regroup(self, count: int, seed: int) -> None:
        """Wait for the rounds in flight, and reassign the arrays to `count` fragments by the hash with `seed`.

        Unsent progress and results that have not been applied yet are kept.
        """
        self.join()

        # Collect the pending rounds and external updates, to hand them to the keys' new fragments.
        sent: dict[Key, NDArray] = {}
        external_updates: dict[Key, NDArray] = {}
        for fragment in self:
            fragment_sent, fragment_updates = fragment.state(aborted=False)
            sent |= fragment_sent
            external_updates |= fragment_updates

        groups: list[dict[Key, NDArray]] = [{} for _ in range(count)]
        for key, array in self.global_weights().items():
            groups[fragment_of(key, count, seed)][key] = array

        # The first fragment remains the same object, since it carries the piggybacks.
        self.first.retain(groups[0])
        self.first.global_weights.update(groups[0])
        self._fragments[1:] = [self._new_fragment(groups[index], index) for index in range(1, count)]
        for fragment in self:
            fragment.load_state(sent, external_updates)
            fragment.local_steps = self.first.local_steps
        self._seed = seed

    def _new_fragment(self, global_weights: dict[Key, NDArray], index: int) -> Fragment:
        """Return a new `Fragment` of these global weights, with this partition's store, schedule and device."""
        return Fragment(
            kv=self._kv,
            global_weights=global_weights,
            index=index,
            schedule=self._schedule,
            piggybacks=self._piggybacks if index == 0 else None,
            device=self._device,
        )

    def due(self) -> tuple[list[Fragment], list[Fragment]]:
        """Return the fragments whose round begins in the next step, and those whose round ends in it.

        The schedule decides, and a fragment may be in both lists. Fragments with neither arrays nor piggybacks are left
        out.
        """
        starting = []
        ending = []
        for fragment in self:
            if not fragment.global_weights and not pull_targets([fragment]):
                continue  # It has nothing to send.
            starts, ends = self._schedule.due(fragment.index, fragment.pending is not None)
            if starts:
                starting.append(fragment)
            if ends:
                ending.append(fragment)

        return starting, ending

    def pending(self) -> dict[Fragment, RoundInFlight]:
        """Return the rounds whose results have not been applied yet, by their fragments."""
        return {fragment: fragment.pending for fragment in self if fragment.pending is not None}

    def global_weights(self) -> dict[Key, NDArray]:
        """Return the global weights of all fragments by key, without copying them."""
        return {key: array for fragment in self for key, array in fragment.global_weights.items()}

    def checksum(self) -> int:
        """Return a checksum of the global weights. No round may be in flight."""
        return checksum(self.global_weights().values())

    def dtypes_checksum(self) -> int:
        """Return a checksum of the job's dtypes: the sum of a CRC-32 of each key and its global weights' dtype."""
        return sum(zlib.crc32(f"{key} {array.dtype}".encode()) for key, array in self.global_weights().items())

    def join(self) -> None:
        """Block until no fragment's round is in flight. Results are not applied, and errors are not raised."""
        for fragment in self:
            fragment.join()

    def pull(self) -> None:
        """Wait for the rounds in flight, and overwrite the global weights with the servers' current values."""
        self.join()
        global_weights = self.global_weights()
        self._kv.pull(list(global_weights), out=list(global_weights.values()))

    def add_external_updates(self, weights: Mapping[Key, Array]) -> None:
        """Store host copies of `weights`, which replace the global weights of their keys in the next rounds."""
        for fragment in self:
            for key in fragment.global_weights:
                if key in weights:
                    fragment.external_updates[key] = host_view(weights[key], key).copy()

    def renew_external_updates(self, weights: Arrays) -> None:
        """Replace the values of the unsent external updates with the current `weights`.

        Another worker's weights may have overwritten the arrays since the updates were recorded.
        """
        self.add_external_updates({key: weights[key] for fragment in self for key in fragment.external_updates})

    def reset(self) -> Iterator[tuple[Key, NDArray]]:
        """Discard this worker's progress, and yield each key with the weights to continue from.

        These are the global weights, or the key's unsent external update. Each fragment is reset only when the
        iteration reaches it. No round may be in flight.
        """
        for fragment in self:
            yield from fragment.reset().items()

    def rebind(self, arrays: Mapping[Key, Array]) -> dict[Key, NDArray]:
        """Replace the set of arrays, and return rank 0's values of those that are new in name, shape or dtype.

        All ranks must call this, since it broadcasts the new arrays. Unchanged arrays keep their fragments and state,
        and all other keys are dropped.
        """
        known = self.templates
        unchanged = set()
        new_arrays = {}
        for key, array in arrays.items():
            template = describe(array, key)
            if key in known and (template.shape, template.dtype) == (known[key].shape, known[key].dtype):
                unchanged.add(key)
            else:
                new_arrays[key] = array

        self.join()
        added = broadcast_to_host(self._kv, new_arrays)
        for fragment in self:
            fragment.retain(unchanged)

        # A new array is placed by its hash once the job has regrouped, and otherwise in the fragment with the fewest
        # arrays.
        for key, array in added.items():
            if self._seed is not None:
                fragment = self._fragments[fragment_of(key, len(self._fragments), self._seed)]
            else:
                fragment = min(self, key=lambda fragment: len(fragment.global_weights))
            fragment.global_weights[key] = array
        self._describe(arrays)
        return added

    def accept_casts(self, arrays: Mapping[Key, Array]) -> None:
        """Adopt the new dtypes of arrays that have kept their shape, and record their values as external updates.

        The global weights keep the job's dtypes, so no broadcast is needed. No round may be pending.
        """
        for key in arrays.keys() & self.templates.keys():
            old = self.templates[key]
            new = describe(arrays[key], key)
            if new.shape == old.shape and new.dtype != old.dtype:
                self.templates[key] = new
                self.add_external_updates({key: arrays[key]})

    def in_job_dtypes(self, arrays: Arrays) -> dict[Key, NDArray]:
        """Return copies, in the job's dtypes, of the arrays that have another dtype. No round may be in flight."""
        global_weights = self.global_weights()
        templates = self.templates
        differing = {key: array for key, array in arrays.items() if templates[key].dtype != global_weights[key].dtype}
        return {key: in_job_dtype(array, global_weights[key]) for key, array in read(differing)}

    def with_saved_progress(self, saved: Mapping[Key, Array]) -> dict[Key, NDArray]:
        """Return the `saved` weights that had another dtype, converted to this worker's with the same pseudo-gradients.

        Keys that have a pending round or an external update are left out.
        """
        templates = self.templates
        converted = {}
        for fragment in self:
            for key, global_array in fragment.global_weights.items():
                is_restored = key in saved and fragment.origin(key) is global_array
                if is_restored and describe(saved[key], key).dtype != templates[key].dtype:
                    converted[key] = with_same_progress(host_view(saved[key], key), global_array, templates[key].dtype)
        return converted

    def state(self, synced: bool) -> dict[str, Any]:
        """Wait for the rounds in flight, and return the partition's part of `LocalSteps.state_dict`.

        It has the pending rounds' sent weights, the unsent external updates, the piggybacks' states, and checksums of
        the global weights and their dtypes. Checkpoints store the names of these entries. `synced` says whether all
        workers will have the same weights, and is saved as False if a pending round was aborted.
        """
        # In the saved format, "loaded" has the external updates, and "riders" has the piggybacks' states.
        state: dict[str, Any] = {"sent": {}, "loaded": {}, "synced": synced}
        for fragment in self:
            aborted = is_aborted(fragment.join())
            if aborted:
                state["synced"] = False
            sent, external_updates = fragment.state(aborted)
            state["sent"] |= sent
            state["loaded"] |= external_updates
            if fragment is self.first and (riders := self._piggybacks.states(fragment.awaits_tables and not aborted)):
                state["riders"] = riders

        state["checksum"] = self.checksum()
        state["dtypes"] = self.dtypes_checksum()
        return state

    def load_state(self, state: Mapping[str, Any], store_matches: bool) -> None:
        """Restore the pending rounds, external updates and piggybacks from a result of `state`.

        The rounds and updates are dropped unless `store_matches`, which says that the store has the same global
        weights.
        """
        sent, loaded = (
            self._in_own_dtypes(state.get(part, {})) if store_matches else {} for part in ("sent", "loaded")
        )
        for fragment in self:
            fragment.load_state(sent, loaded)
        self._piggybacks.load_states(state.get("riders", {}))

    def _in_own_dtypes(self, saved: Mapping[Key, Array]) -> dict[Key, NDArray]:
        """Return the `saved` arrays of this model's keys on the host, rounded to this worker's dtypes."""
        templates = self.templates
        return {key: rounded(host_view(saved[key], key), templates[key].dtype) for key in templates if key in saved}
