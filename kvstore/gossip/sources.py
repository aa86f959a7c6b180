"""Fetches a gossip worker's first model, and serves its model to other workers.

The coordinator names the worker to fetch it from, the source. At the start of a job, rank 0's values are passed on in
this way. A joiner, a worker that arrives after rounds have begun, gets its source's current model. At the start, keys
that a worker already has are recognised by their digests and not sent. For a large model, the worker first looks for a
nearer source (`race.py`).
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import structs

from kvstore.config import Config
from kvstore.errors import ArrayError, KeyNotInitializedError, KVStoreError, NonFiniteError, ProtocolError
from kvstore.gossip.model import GossipCall, LocalModel, Values, is_finite, model_from
from kvstore.gossip.peers import PeerConnections, RetryTimer
from kvstore.gossip.race import MIN_RACE_MODEL_BYTES, SourceRace
from kvstore.network.messages import Start
from kvstore.network.messages.gossip import AskSource, Fetch, Model, ModelEntry
from kvstore.runtime.state_machine import SCHEDULER, Action, Send
from kvstore.runtime.transfer import Transfer
from kvstore.shared_types import Frame, Key
from kvstore.values.digests import digest_of
from kvstore.values.dtypes import NDArray


class ModelSources:
    """The part of a gossip worker that completes `init` with a source's values, and answers others' fetches.

    Methods return the messages to send.
    """

    def __init__(self, config: Config, model: LocalModel, peers: PeerConnections) -> None:
        """Start with no source and no pending `init`. Nothing is fetched until the user calls `init`."""
        self._config = config
        self._model = model
        self._peers = peers
        self._task = Start(job="", rank=0)
        """The coordinator's latest `Start`, which names the source."""
        self._init: GossipCall | None = None
        """The user's pending `init` call."""
        self._sequence = 0  # Numbers the fetches, so that a stale answer is recognized.
        self._repeats = RetryTimer(0.0, config.retry)
        self._joined_with: tuple[dict[Key, ModelEntry], dict[Key, NDArray]] | None = None
        """A joiner's whole first model, from which all its calls of `init` are served."""
        self._damaged: set[int] = set()
        """The ranks whose models this joiner refused, because they held NaN or infinity."""

        # The digests of the pending `init`'s arrays, which the source need not send if it has the same.
        self._digests: list[str] = []
        self._race: SourceRace | None = None

    def assign(self, task: Start, now: float) -> list[Action]:
        """Adopt the source that the coordinator names in `task`, and fetch from it if an `init` is pending.

        If this source's model was refused before for NaN or infinity, the pending `init` fails instead.
        """
        self._task = task
        init = self._init

        # The coordinator names a refused source again only if it has no other.
        if init is not None and task.source is not None and task.source.rank in self._damaged:
            ranks = ", ".join(map(str, sorted(self._damaged)))
            init.handle.fail(
                NonFiniteError(f"cannot initialize the model: the model of worker {ranks} contains NaN or infinity")
            )
            self._init = None
            self._damaged.clear()
        return self._begin(now)

    def init(self, init: GossipCall, now: float) -> list[Action]:
        """Begin the user's `init` call, and return the messages that fetch its values. This does not wait.

        The call is resolved with the job's values for its keys, at once if nothing has to be fetched.
        """
        self._init = init
        return self._begin(now)

    def give_up(self) -> None:
        """Forget the user's pending `init`, and any race between sources.

        The call's handle is neither resolved nor failed.
        """
        self._init = self._race = None

    def advance_race(self, now: float) -> list[Action]:
        """Continue the race between candidate sources, if there is one, and fetch from the winner once it is known.

        The winner is the source for all further calls of `init` too.
        """
        if self._race is None:
            return []
        actions = self._race.advance(now)
        if (winner := self._race.winner) is None:
            return actions

        # Without candidates, `_begin` starts no further race.
        self._task = structs.replace(self._task, source=winner, candidates=[])
        self._peers.nearest = winner.rank
        return actions + self._begin(now)

    def transfer(self) -> Transfer | None:
        """Return the progress of the first model's download for display, or None if none is arriving."""
        source = self._task.source if self._init else None
        for inflow in self._peers.transfers.arriving(source.rank) if source else ():
            if isinstance(inflow.head, Model):
                size = inflow.head.size
                return Transfer(f"receiving values ({size / 1e6:,.0f} MB)", inflow.began, inflow.received / size)
        return None

    @property
    def waits(self) -> str:
        """A clause that names the source for which the user's `init` waits, or '' if it waits for none."""
        source = self._task.source if self._init else None
        return f"worker {source.rank} has not sent its values yet" if source else ""

    def lost(self, ranks: Sequence[int]) -> list[Action]:
        """Ask the coordinator for another source if the current one is among `ranks`, which are lost or unusable.

        This applies only while an `init` is pending. Otherwise the result is empty.
        """
        source = self._task.source if self._init else None
        if source is None or source.rank not in ranks:
            return []
        return [Send(SCHEDULER, AskSource(rank=self._model.rank, lost=source.rank))]

    def answer(self, fetch: Fetch) -> tuple[Model, Sequence[Frame]] | None:
        """Return the `Model` message and frames that answer another worker's `fetch`, or None if it must wait.

        A fetch without keys asks for the whole model, which is available once the list of keys is complete. Values
        whose digests match those in `fetch` are omitted.
        """
        model = self._model
        available = model.values.keys() >= set(fetch.keys) if fetch.keys else model.schema is not None
        if not available:
            return None

        # The message describes all requested keys, but has frames only for the values that the other worker lacks.
        values = {key: model.values[key] for key in fetch.keys or model.values}
        matching_keys = [
            key for key, digest in zip(fetch.keys, fetch.digests, strict=False) if digest == digest_of(values[key])
        ]
        entries = model.entries_of(values)
        for key in matching_keys:
            values.pop(key, None)
        message, frames = model.answer(values, sequence=fetch.sequence, round=model.round, same=matching_keys)
        return structs.replace(message, entries=entries), frames

    def receive_model(self, message: Model, frames: Sequence[Frame]) -> list[Action]:
        """Complete the pending `init` with the source's values. It fails if they do not match the user's arrays.

        A stale answer is ignored. A joiner keeps the whole model for its later calls, and asks for another source if
        the model is not finite.
        """
        if self._init is None or message.sequence != self._sequence:
            return []

        entries = {entry.key: entry for entry in message.entries}
        values = _read(message, frames, self._init.values)
        if self._joins and not is_finite(values):
            self._damaged.add(message.rank)
            return self.lost([message.rank])

        # A joiner continues from its source's round.
        if self._joins:
            self._joined_with = entries, values
            self._model.round = message.round
        self._take(entries, values)
        return []

    def tick(self, now: float) -> list[Action]:
        """Repeat the fetch, or the race's requests, if that is due, since a request or its answer may be lost.

        A joiner's first model is dropped once the list of keys is complete.
        """
        if self._model.schema is not None:
            self._joined_with = None  # There will be no more calls of `init`.

        # The coordinator's `Start`, kept in `_task`, names the source. Data that arrives from it postpones the repeat.
        if self._init is None or self._task.source is None:
            return []
        if self._race is not None:
            return self._race.repeat(now) if self._repeats.due(now) else []
        progressed_at = self._peers.transfers.progressed_at(self._task.source.rank)
        return self._ask() if self._repeats.due(now, progressed_at) else []

    @property
    def _joins(self) -> bool:
        """Whether this worker is a joiner, that is, rounds had begun when it arrived."""
        return self._task.round > 0

    def _begin(self, now: float) -> list[Action]:
        """Serve the pending `init`, if there is one, or start to fetch its values.

        It is completed at once from a joiner's stored model, or with the user's own values if there is no source.
        Otherwise a race between the candidate sources begins for a joiner or a large model, or else the source is
        asked.
        """
        self._race = None
        if self._init is None:
            return []

        if self._joined_with is not None:
            self._take(*self._joined_with)
        elif self._task.source is None:
            self._take(self._init.entries, self._init.values)
        else:
            self._sequence += 1
            self._repeats = RetryTimer(now, self._config.retry)
            if self._task.candidates:
                size = sum(value.nbytes for value in (self._model.values | self._init.values).values())
                # A joiner fetches all keys, also those of its later calls, so its model may be larger than `size`.
                if size >= MIN_RACE_MODEL_BYTES or self._joins:
                    self._race = SourceRace(
                        self._peers, self._model.rank, self._task.candidates, max(size, MIN_RACE_MODEL_BYTES)
                    )
                    return self.advance_race(now)
            self._digests = [] if self._joins else [digest_of(self._init.values[key]) for key in self._init.entries]
            return self._ask()
        return []

    def _ask(self) -> list[Action]:
        """Send the source a `Fetch` for the pending `init`'s keys with their digests, or for all keys if joining."""
        assert self._init and self._task.source
        keys = [] if self._joins else list(self._init.entries)
        fetch = Fetch(sequence=self._sequence, rank=self._model.rank, keys=keys, digests=self._digests)
        return self._peers.send(self._task.source, fetch)

    def _take(self, entries: dict[Key, ModelEntry], values: dict[Key, NDArray]) -> None:
        """Store the job's `values` of the pending `init`'s keys in the model, and resolve that call with them.

        The call fails instead if the job's `entries` lack one of its keys, or have another shape or dtype for it.
        """
        init = self._init
        self._init = None
        assert init is not None

        for key, entry in init.entries.items():
            if error := _difference(entry, entries.get(key)):
                init.handle.fail(error)
                return

        # Only the keys of this call are added, although a joiner has received the whole model.
        job_values = {key: values[key] for key in init.entries}
        self._model.entries.update(init.entries)
        self._model.values = self._model.values | job_values
        init.handle.resolve(job_values)


def _read(message: Model, frames: Sequence[Frame], local_values: Values) -> dict[Key, NDArray]:
    """Decode the values of a `Model` message, taking those that it marks as the same from this worker's `local_values`.

    Raises `ProtocolError` if it omits a key that this worker does not have.
    """
    same = set(message.same)
    if not same <= local_values.keys():
        raise ProtocolError("the received model omits keys that this worker does not have")
    sent = model_from([entry for entry in message.entries if entry.key not in same], frames)
    return {entry.key: local_values[entry.key] if entry.key in same else sent[entry.key] for entry in message.entries}


def _difference(entry: ModelEntry, expected: ModelEntry | None) -> KVStoreError | None:
    """Return the error for `init` if the user's `entry` is missing from the job's model or differs, or else None.

    That is a `KeyNotInitializedError` if `expected` is None, and an `ArrayError` for another shape or dtype.
    """
    if expected is None:
        return KeyNotInitializedError(f"init of {entry.key!r}: the model of this job has no such key", key=entry.key)
    if entry != expected:
        return ArrayError(
            f"init of {entry.key!r}: this worker passed {entry.dtype} {list(entry.shape)}, but the job's model has "
            f"{expected.dtype} {list(expected.shape)}",
            key=entry.key,
        )
    return None
