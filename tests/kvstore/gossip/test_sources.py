"""How first models get to workers."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest

from kvstore.config import Config
from kvstore.errors import ArrayError, KeyNotInitializedError, KVStoreError, NonFiniteError, ProtocolError
from kvstore.gossip.model import GossipCall, LocalModel, Schema
from kvstore.gossip.peers import PeerConnections
from kvstore.gossip.settings import GossipSettings
from kvstore.gossip.sources import ModelSources
from kvstore.network.messages import Message, Start
from kvstore.network.messages.gossip import AskSource, Fetch, Model, ModelEntry, Peer
from kvstore.runtime.handle import Handle
from kvstore.runtime.state_machine import SCHEDULER, Action, Send
from kvstore.shared_types import Frame, Key
from kvstore.values.digests import digest_of

CONFIG = Config(num_workers=3, retry=2.0)


class Worker:
    """`task`: which source it was given."""

    def __init__(self, rank: int, source: int | None, round: int = 0) -> None:
        self.model = LocalModel(rank)
        self.sources = ModelSources(CONFIG, self.model, PeerConnections(CONFIG))
        self.sources.assign(self.task(source, round), 0.0)

    def task(self, source: int | None, round: int = 0) -> Start:
        peer = None if source is None else Peer(source, f"tcp://{source}")
        return Start(job="j", rank=self.model.rank, num_workers=3, settings="{}", round=round, source=peer)

    def init(self, **values: Any) -> tuple[Handle, list[Action]]:
        """Float32 arrays, by key."""
        handle = Handle("init")
        arrays = {key: np.asarray(value, np.float32) for key, value in values.items()}
        entries: dict[Key, ModelEntry] = {key: ModelEntry(key, array.shape, "float32") for key, array in arrays.items()}
        init = GossipCall(handle, math.inf, {key: array.reshape(-1) for key, array in arrays.items()}, entries)
        return handle, self.sources.init(init, 0.0)

    def asked(self, fetch: Message) -> tuple[Model, Sequence[Frame]] | None:
        """What it answers."""
        assert isinstance(fetch, Fetch)
        return self.sources.answer(fetch)

    def close_schema(self) -> None:
        self.model.schema = Schema(self.model.entries, GossipSettings())


def error(handle: Handle) -> KVStoreError:
    try:
        handle.wait(0)
    except KVStoreError as caught:
        return caught
    raise AssertionError("no error")


def messages(actions: list[Action]) -> list[Send]:
    return [action for action in actions if isinstance(action, Send)]


def test_values_of_rank_0_are_handed_on_once_they_are_there() -> None:
    first, middle, last = Worker(0, None), Worker(1, 0), Worker(3, 1)
    waiting, asked = last.init(w=[9, 9])
    (fetch,) = messages(asked)
    assert fetch.message == Fetch(sequence=1, rank=3, keys=["w"], digests=[digest_of(np.float32([9, 9]))])
    assert middle.asked(fetch.message) is None
    handed, asked = middle.init(w=[5, 5])
    (question,) = messages(asked)
    assert first.asked(question.message) is None
    handle, nothing = first.init(w=[1, 2])
    assert (handle.wait(0)["w"].tolist(), nothing) == ([1, 2], [])
    answer = first.asked(question.message)
    assert answer is not None
    middle.sources.receive_model(*answer)
    assert handed.done()
    answer = middle.asked(fetch.message)
    assert answer is not None
    last.sources.receive_model(*answer)
    assert waiting.wait(0)["w"].tolist() == [1, 2]


def test_what_is_lost_is_asked_for_again_more_and_more_rarely() -> None:
    worker = Worker(1, 0)
    worker.init(w=[0])
    times = [now for now in range(40) if worker.sources.tick(now)]
    assert times == [2, 6, 14, 30]


def test_another_source_takes_the_place_of_a_lost_one() -> None:
    worker = Worker(2, 1)
    handle, _ = worker.init(w=[7])
    assert worker.sources.lost([0]) == []
    assert worker.sources.lost([1]) == [Send(SCHEDULER, AskSource(rank=2, lost=1))]
    (fetch,) = messages(worker.sources.assign(worker.task(0), 1.0))
    assert fetch.message == Fetch(sequence=2, rank=2, keys=["w"], digests=[digest_of(np.float32([7]))])
    old = Model(sequence=1, rank=1, round=0, entries=[ModelEntry("w", (1,), "float32")])
    worker.sources.receive_model(old, [np.ones(1, np.float32).tobytes()])
    assert not handle.done(), "an answer to the question before"
    worker.sources.assign(worker.task(None), 2.0)
    assert handle.wait(0)["w"].tolist() == [7], "nobody else has a model: its own is the first"


def test_a_joiner_gets_the_whole_model_of_one_round_whatever_it_creates_first() -> None:
    peer, joiner = Worker(0, None), Worker(5, 0, round=20)
    peer.init(a=[1], b=[2])
    handle, asked = joiner.init(a=[0])
    (fetch,) = messages(asked)
    assert fetch.message == Fetch(sequence=1, rank=5, keys=[])
    assert peer.asked(fetch.message) is None, "its model is not complete yet"
    peer.close_schema()
    peer.model.round = 23
    answer = peer.asked(fetch.message)
    assert answer is not None
    joiner.sources.receive_model(*answer)
    assert handle.wait(0)["a"].tolist() == [1]
    assert joiner.model.round == 23
    again, nothing = joiner.init(b=[0])
    assert (again.wait(0)["b"].tolist(), nothing) == ([2], [])
    assert isinstance(error(joiner.init(c=[0])[0]), KeyNotInitializedError)
    joiner.close_schema()
    joiner.sources.tick(1.0)
    assert joiner.sources._joined_with is None, "a second model in memory as long as it trains"


def test_another_shape_is_an_error_here_and_changes_nothing() -> None:
    worker = Worker(1, 0)
    handle, _ = worker.init(w=[0, 0])
    model = Model(sequence=1, rank=0, round=0, entries=[ModelEntry("w", (3,), "float32")])
    worker.sources.receive_model(model, [np.ones(3, np.float32).tobytes()])
    assert isinstance(error(handle), ArrayError)
    assert "float32 [2]" in str(error(handle))
    assert worker.model.values == {}


def test_a_joiner_takes_no_damaged_model() -> None:
    """It asks for another one; if there is none, the error says whose are damaged."""
    joiner, entries = Worker(5, 0, round=20), [ModelEntry("w", (2,), "float32"), ModelEntry("n", (1,), "int64")]

    def answer(rank: int, sequence: int, value: float) -> list[Action]:
        frames = [np.array([1, value], np.float32).tobytes(), np.ones(1, np.int64).tobytes()]
        return joiner.sources.receive_model(Model(sequence=sequence, rank=rank, round=20, entries=entries), frames)

    handle, _ = joiner.init(w=[0, 0])
    assert answer(0, 1, np.nan) == [Send(SCHEDULER, AskSource(rank=5, lost=0))]
    joiner.sources.assign(joiner.task(1, 20), 1.0)
    assert answer(1, 2, np.inf) == [Send(SCHEDULER, AskSource(rank=5, lost=1))]
    assert not handle.done()
    joiner.sources.assign(joiner.task(0, 20), 1.0)
    assert isinstance(error(handle), NonFiniteError)
    assert "worker 0, 1 contains NaN" in str(error(handle))
    handle, _ = joiner.init(w=[0, 0])
    answer(0, 3, 7.0)
    assert handle.wait(0)["w"].tolist() == [1, 7], "it may have recovered"


def test_a_model_is_of_one_round_and_omits_the_keys_that_are_shared():
    source, worker = Worker(0, None), Worker(1, 0)
    values = {"a": np.arange(700_000), "shared": np.arange(500_000), "b": -np.arange(600_000)}
    source.init(**values)
    handle, asked = worker.init(a=np.ones(700_000), shared=values["shared"], b=np.ones(600_000))
    answer = source.asked(messages(asked)[0].message)
    source.model.values = {key: value + 1 for key, value in source.model.values.items()}
    assert sum(map(len, answer[1])) == 4 * 1_300_000
    worker.sources.receive_model(*answer)
    assert all(np.array_equal(handle.wait(0)[key], values[key]) for key in values)


@pytest.mark.parametrize(
    ("dtype", "size", "same", "text"),
    [
        ("object", 8, [], "unsupported dtype 'object'"),
        ("float32", 12, [], "received 12 bytes, but expected 8"),
        ("float32", 0, [], "received 0 bytes"),
        ("float32", 0, ["w"], "omits keys that this worker does not have"),
    ],
)
def test_a_malformed_model_is_refused(dtype, size, same, text):
    worker = Worker(1, 0)
    worker.init(other=[0])
    model = Model(sequence=1, rank=0, round=0, entries=[ModelEntry("w", (2,), dtype)], same=same)
    with pytest.raises(ProtocolError, match=text):
        worker.sources.receive_model(model, [bytes(size)])
