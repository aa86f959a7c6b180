"""How a worker gets its first model, and hands its model to others.

The coordinator names the worker to fetch it from, the source. At the start of a job, rank 0's values are passed on in
this way. A joiner, a worker that arrives after rounds have begun, gets its source's current model. At the start, keys
that a worker already has are recognised by their digests and not sent. For a large model, the worker first looks for
a nearer source (`race.py`).
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import structs

from kvstore.config import Config
from kvstore.errors import ArrayError, KeyNotInitializedError, KVStoreError, NonFiniteError, ProtocolError
from kvstore.gossip.model import Call, LocalModel, Values, is_finite, model_from
from kvstore.gossip.peers import Peers, Repeats
from kvstore.gossip.race import SMALLEST_MODEL, Race
from kvstore.network.messages import Start
from kvstore.network.messages.gossip import AskSource, Fetch, Model, ModelEntry
from kvstore.runtime.state_machine import SCHEDULER, Action, Send
from kvstore.runtime.transfer import Transfer
from kvstore.shared_types import Frame, Key
from kvstore.values.digests import digest_of
from kvstore.values.dtypes import NDArray


class Sources:
    """Gets this worker's first model, and hands its model to others."""

    def __init__(self, config: Config, model: LocalModel, peers: Peers) -> None:
        self._config = config
        self._model = model
        self._peers = peers
        self._task = Start(job="", rank=0)
        self._init: Call | None = None
        self._sequence = 0
        self._repeats = Repeats(0.0, config.retry)
        self._joined_with: tuple[dict[Key, ModelEntry], dict[Key, NDArray]] | None = None
        """A joiner's whole first model, from which all its calls of `init` are served."""
        self._damaged: set[int] = set()
        """The ranks whose models this joiner refused, because they held NaN or infinity."""
        self._digests: list[str] = []
        self._race: Race | None = None

    def assign(self, task: Start, now: float) -> list[Action]:
        """Fetch from the source that the coordinator named. If its model was refused before, `init` fails."""
        self._task, init = task, self._init
        if init is not None and task.source is not None and task.source.rank in self._damaged:
            ranks = ", ".join(map(str, sorted(self._damaged)))
            init.handle.fail(
                NonFiniteError(f"cannot initialize the model: the model of worker {ranks} contains NaN or infinity")
            )
            self._init = None
            self._damaged.clear()
        return self._begin(now)

    def init(self, init: Call, now: float) -> list[Action]:
        self._init = init
        return self._begin(now)

    def give_up(self) -> None:
        self._init = self._race = None

    def advance_race(self, now: float) -> list[Action]:
        """Continue the race, if there is one. Its winner is the source for all further calls of `init` too."""
        if self._race is None:
            return []
        actions = self._race.advance(now)
        if (winner := self._race.winner) is None:
            return actions
        self._task = structs.replace(self._task, source=winner, candidates=[])
        self._peers.nearest = winner.rank
        return actions + self._begin(now)

    def transfer(self) -> Transfer | None:
        """Return how far the first model has come."""
        source = self._task.source if self._init else None
        for inflow in self._peers.transfers.arriving(source.rank) if source else ():
            if isinstance(inflow.head, Model):
                size = inflow.head.size
                return Transfer(f"receiving values ({size / 1e6:,.0f} MB)", inflow.began, inflow.received / size)
        return None

    @property
    def waits(self) -> str:
        """Which worker the user's call waits for, as text; '' if it waits for none."""
        source = self._task.source if self._init else None
        return f"worker {source.rank} has not sent its values yet" if source else ""

    def lost(self, ranks: Sequence[int]) -> list[Action]:
        """Ask the coordinator for another source if ours is among these workers, which are lost or cannot serve us."""
        source = self._task.source if self._init else None
        if source is None or source.rank not in ranks:
            return []
        return [Send(SCHEDULER, AskSource(rank=self._model.rank, lost=source.rank))]

    def answer(self, fetch: Fetch) -> tuple[Model, Sequence[Frame]] | None:
        """Return what another worker asks for; None as long as it is not here."""
        model = self._model
        available = model.values.keys() >= set(fetch.keys) if fetch.keys else model.schema is not None
        if not available:
            return None
        values = {key: model.values[key] for key in fetch.keys or model.values}
        same = [key for key, digest in zip(fetch.keys, fetch.digests, strict=False) if digest == digest_of(values[key])]
        entries = model.entries_of(values)
        for key in same:
            values.pop(key, None)
        message, frames = model.answer(values, sequence=fetch.sequence, round=model.round, same=same)
        return structs.replace(message, entries=entries), frames

    def receive_model(self, message: Model, frames: Sequence[Frame]) -> list[Action]:
        """Take the source's values. If they do not match the user's arrays, the user's call fails."""
        if self._init is None or message.sequence != self._sequence:
            return []
        entries = {entry.key: entry for entry in message.entries}
        values = _read(message, frames, self._init.values)
        if self._joins and not is_finite(values):
            self._damaged.add(message.rank)
            return self.lost([message.rank])
        if self._joins:
            self._joined_with = entries, values
            self._model.round = message.round
        self._take(entries, values)
        return []

    def tick(self, now: float) -> list[Action]:
        """Ask again, since the question or its answer may be lost."""
        if self._model.schema is not None:
            self._joined_with = None  # no more calls of init
        if self._init is None or self._task.source is None:
            return []
        if self._race is not None:
            return self._race.repeat(now) if self._repeats.due(now) else []
        progressed_at = self._peers.transfers.progressed_at(self._task.source.rank)
        return self._ask() if self._repeats.due(now, progressed_at) else []

    @property
    def _joins(self) -> bool:
        """Whether rounds had begun when this worker came."""
        return self._task.round > 0

    def _begin(self, now: float) -> list[Action]:
        self._race = None
        if self._init is None:
            return []
        if self._joined_with is not None:
            self._take(*self._joined_with)
        elif self._task.source is None:
            self._take(self._init.entries, self._init.values)
        else:
            self._sequence += 1
            self._repeats = Repeats(now, self._config.retry)
            if self._task.candidates:
                size = sum(value.nbytes for value in (self._model.values | self._init.values).values())
                if size >= SMALLEST_MODEL or self._joins:  # a joiner fetches all keys, also those of its later calls
                    self._race = Race(self._peers, self._model.rank, self._task.candidates, max(size, SMALLEST_MODEL))
                    return self.advance_race(now)
            self._digests = [] if self._joins else [digest_of(self._init.values[key]) for key in self._init.entries]
            return self._ask()
        return []

    def _ask(self) -> list[Action]:
        assert self._init and self._task.source
        keys = [] if self._joins else list(self._init.entries)
        fetch = Fetch(sequence=self._sequence, rank=self._model.rank, keys=keys, digests=self._digests)
        return self._peers.send(self._task.source, fetch)

    def _take(self, entries: dict[Key, ModelEntry], values: dict[Key, NDArray]) -> None:
        """End the user's `init` with the values of its keys, or with an error if they do not match its arrays."""
        init = self._init
        self._init = None
        assert init is not None
        for key, entry in init.entries.items():
            if error := _difference(entry, entries.get(key)):
                init.handle.fail(error)
                return
        found = {key: values[key] for key in init.entries}
        self._model.entries.update(init.entries)
        self._model.values = self._model.values | found
        init.handle.resolve(found)


def _read(message: Model, frames: Sequence[Frame], own: Values) -> dict[Key, NDArray]:
    """Return a first model, with this worker's `own` values where they are the same. Raises ProtocolError."""
    same = set(message.same)
    if not same <= own.keys():
        raise ProtocolError("the received model omits keys that this worker does not have")
    sent = model_from([entry for entry in message.entries if entry.key not in same], frames)
    return {entry.key: own[entry.key] if entry.key in same else sent[entry.key] for entry in message.entries}


def _difference(entry: ModelEntry, expected: ModelEntry | None) -> KVStoreError | None:
    if expected is None:
        return KeyNotInitializedError(f"init of {entry.key!r}: the model of this job has no such key", key=entry.key)
    if entry != expected:
        return ArrayError(
            f"init of {entry.key!r}: this worker passed {entry.dtype} {list(entry.shape)}, but the job's model has "
            f"{expected.dtype} {list(expected.shape)}",
            key=entry.key,
        )
    return None
