"""Pushes and pulls of one call as parts, and where codecs of whole keys place and refuse them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from kvstore.compression.codecs.powersgd import PowerSgdParams
from kvstore.compression.encoder import KeyEncoder
from kvstore.compression.policy import RAW
from kvstore.compression.registry import parse_params
from kvstore.config import Config
from kvstore.distributed import pushes
from kvstore.distributed.calls import OperationRunner
from kvstore.distributed.destination import Destination, pull_parts
from kvstore.distributed.exchange import RoundSubmitter
from kvstore.distributed.key import DistKey
from kvstore.distributed.operation import Part, PullPart, PushPart, nothing, pushed_bytes
from kvstore.distributed.outputs import outputs_of_pull
from kvstore.distributed.plan import Plan
from kvstore.distributed.prepare import check_placement, check_whole
from kvstore.distributed.pushes import DensePush
from kvstore.distributed.store import DistStore
from kvstore.errors import ConfigError, OperationTimeoutError
from kvstore.network.messages import ChunkEntry, ValueEntry
from kvstore.values.arrays import Template
from kvstore.values.keys import KeyTable


def make_key(name: str = "w", elements: int = 100) -> DistKey:
    return DistKey(name, Template((elements,), np.dtype(np.float32)), 64, 2, 0, epoch=1)


def gradient(elements: int = 100) -> Any:
    return np.arange(elements, dtype=np.float32)


def submitted(
    made: Sequence[DensePush],
    destinations: Sequence[Destination] | None,
    priority: int,
    on_batch: Callable[[], None] = nothing,
) -> list[list[Part]]:
    """Push the next round of some keys, and return the batches that the worker's thread gets."""
    batches = []

    def submit(operation: object, parts: Sequence[Part], may_linger: bool = False) -> None:
        batches.append(list(parts))
        on_batch()

    calls = OperationRunner(Config(), Mock(submit=submit))
    try:
        RoundSubmitter(calls, None).push([push.key for push in made], made, destinations or (), priority, nothing)
    finally:
        calls.close()
    return batches


def test_push_takes_one_round_of_every_chunk() -> None:
    key = make_key()
    (batch,) = submitted([DensePush(key, key.encoder.prepare(gradient(), RAW, 1))], None, 7)
    assert [type(part) for part in batch] == [PushPart, PushPart]
    first, second = batch
    assert isinstance(first, PushPart)
    assert isinstance(second, PushPart)
    assert (first.entry.key, first.entry.chunk, first.entry.round, first.entry.codec) == ("w", 0, 1, "none")
    assert (second.entry.chunk, second.server, second.priority) == (1, key.server(1), 7)
    assert bytes(first.frame) + bytes(second.frame) == gradient().tobytes()
    assert (key.round, key.counters.pushes, key.counters.raw_bytes, key.counters.sent_bytes) == (1, 1, 400, 400)


def test_compressed_push_says_how_it_was_encoded() -> None:
    key = make_key()
    params = parse_params({"type": "2bit", "threshold": 2.0})
    (batch,) = submitted([DensePush(key, key.encoder.prepare(gradient(), params, 1))], None, 0)
    assert [part.entry.meta for part in batch if isinstance(part, PushPart)] == [{"threshold": 2.0}] * 2
    assert [pushed_bytes(part) for part in batch] == [16, 12]
    assert (key.counters.raw_bytes, key.counters.sent_bytes) == (400, 28)


def test_a_caller_may_change_its_array_before_it_is_sent() -> None:
    key, values = make_key("w", 4), np.ones(4, np.float32)
    ((part,),) = submitted([DensePush(key, key.encoder.prepare(values, RAW, 1))], None, 0)
    values[:] = 5
    assert isinstance(part, PushPart)
    assert np.frombuffer(part.frame, np.float32).tolist() == [1.0] * 4


def test_pushpull_asks_for_the_round_it_pushes() -> None:
    key = make_key()
    destination = Destination(key, [])
    (batch,) = submitted([DensePush(key, key.encoder.prepare(gradient(), RAW, 1))], [destination], 3)
    pulls = [part for part in batch if isinstance(part, PullPart)]
    assert [part.entry for part in pulls] == [ChunkEntry("w", 0, 1, 1), ChunkEntry("w", 1, 1, 1)]
    assert [part.priority for part in pulls] == [3, 3]
    pulls[1].take(ValueEntry(pulls[1].entry, 1), np.full(36, 9, np.float32).tobytes())
    assert destination.flat[64:].tolist() == [9.0] * 36
    assert key.counters.pulled_bytes == 36 * 4


def test_large_calls_come_in_batches_while_they_are_encoded(monkeypatch: Any) -> None:
    monkeypatch.setattr(pushes, "BATCH_BYTES", 256)
    key, other = make_key("a", 128), make_key("b", 64)
    prepared = [DensePush(each, each.encoder.prepare(gradient(each.elements), RAW, 1)) for each in (key, other)]
    seen = []
    batches = submitted(prepared, None, 0, lambda: seen.append((key.round, other.round, other.counters.sent_bytes)))
    assert [len(batch) for batch in batches] == [1, 1, 1, 0]
    assert seen[0] == (1, 1, 0), "both rounds count at once, but the second key is not encoded yet"
    assert (key.counters.pushes, other.counters.pushes, other.counters.sent_bytes) == (1, 1, 256)


def test_a_push_that_finds_no_room_in_time_fails_but_is_delivered_whole() -> None:
    key, thread = make_key(), Mock(extended_at=0.0, give_up=lambda operation, error: operation.fail(error))
    calls = OperationRunner(Config(timeout=0.01, queue_bytes=1024), thread)
    calls._budget.add(1000)
    rounds = RoundSubmitter(calls, None)
    with pytest.raises(OperationTimeoutError, match="KVSTORE_QUEUE_BYTES"):
        rounds.push([key], [DensePush(key, key.encoder.prepare(gradient(), RAW, 1))], (), 0, nothing)
    calls.close()

    parts = [part for call in thread.submit.call_args_list for part in call.args[1]]
    assert [(part.entry.chunk, part.entry.failure) for part in parts] == [(0, None), (1, None)]
    assert isinstance(thread.submit.call_args.args[0].error, OperationTimeoutError)
    assert not rounds.is_pushing


def test_pull_parts() -> None:
    keys = [make_key("a", 100), make_key("b", 10)]
    parts = pull_parts([Destination(key, []) for key in keys], 5)
    assert [(part.entry.key, part.entry.chunk) for part in parts if isinstance(part, PullPart)] == [
        ("a", 0),
        ("a", 1),
        ("b", 0),
    ]
    assert [pushed_bytes(part) for part in parts] == [0, 0, 0]


@pytest.mark.parametrize("elements", [2, 100], ids=["in a bucket", "in chunks"])
def test_results_take_the_form_of_the_call(elements: int) -> None:
    table: KeyTable[DistKey] = KeyTable(rank=0)
    table.update({name: make_key(name, elements) for name in "ab"})
    out, fours = np.zeros(elements, np.float32), [4.0] * elements

    def results(named: Any, out_given: Any) -> Any:
        plan = Plan([table[name] for name in named], None, 1024)
        outputs = outputs_of_pull(table, plan, named, out_given, "pull", {})
        for part in pull_parts(outputs.destinations, 0):
            part.take(ValueEntry(part.entry, 1), np.full(part.size // 4, 4, np.float32).tobytes())
        return outputs.finish()

    assert results("a", None).tolist() == fours
    assert [value.tolist() for value in results(["a", "b"], None)] == [fours] * 2
    assert results("a", out) is out
    assert out.tolist() == fours
    assert (table["a"].counters.pulls, table["b"].counters.pulls) == (3, 1)


MakeJob = Callable[..., Any]
LOW_RANK = {"type": "powersgd", "rank": "2"}
SHAPES = {"matrix": (20, 30), "bias": (200,), "tiny": (2, 2), "tensor": (6, 3, 5, 5)}


@pytest.mark.slow
def test_a_job_trains_with_it_and_what_is_no_matrix_stays_spread_or_raw(make_job: MakeJob) -> None:
    def work(store: DistStore) -> dict[str, Any]:
        store.set_gradient_compression(LOW_RANK)
        store.init({key: np.zeros(shape, np.float32) for key, shape in SHAPES.items()})
        gradients = {key: np.full(shape, store.rank + 1, np.float32) for key, shape in SHAPES.items()}
        result = dict(store.pushpull(gradients))  # all of rank 1, so they arrive whole
        result["sent"] = {key: counts["sent_bytes"] for key, counts in store.stats()["keys"].items()}
        return result

    for found in make_job(2, 2, chunk_elements=64).parallel(work):
        for key, shape in SHAPES.items():
            assert found[key].shape == shape
            assert np.allclose(found[key], 3, rtol=1e-5)
        assert found["sent"] == {"matrix": 4 * 2 * 50, "bias": 800, "tiny": 16, "tensor": 4 * 2 * (6 + 75)}


@pytest.mark.slow
def test_a_switch_after_init_is_refused_with_what_to_do_and_may_be_exempted(make_job: MakeJob) -> None:
    def work(store: DistStore) -> None:
        store.init("matrix", np.zeros((20, 30), np.float32))
        with pytest.raises(
            ConfigError, match=r"'powersgd' encodes whole keys, but key 'matrix' .* before init, or choose"
        ):
            store.set_gradient_compression(LOW_RANK)
        store.pushpull("matrix", np.ones((20, 30), np.float32))
        store.set_gradient_compression(LOW_RANK, per_key={"matrix": {"type": "none"}})
        store.init("later", np.zeros((20, 30), np.float32))
        for key in ("matrix", "later"):
            assert np.allclose(store.pushpull(key, np.ones((20, 30), np.float32)), 2, rtol=1e-5)

    make_job(2, 2, chunk_elements=64).parallel(work)


@pytest.mark.slow
def test_with_one_server_a_switch_after_init_works_both_ways(make_job: MakeJob) -> None:
    def work(store: DistStore) -> None:
        store.init("matrix", np.zeros((20, 30), np.float32))
        # The threshold is below 1, because the first codec leaves rounding errors of either sign in the residual.
        for codec in (LOW_RANK, {"type": "2bit", "threshold": "0.99999"}, LOW_RANK):
            store.set_gradient_compression(codec)
            assert np.allclose(store.pushpull("matrix", np.ones((20, 30), np.float32)), 2, rtol=1e-4)

    make_job(2, 1, chunk_elements=64).parallel(work)


@pytest.mark.slow
def test_a_broadcast_of_another_shape_stays_whole(make_job: MakeJob) -> None:
    def work(store: DistStore) -> None:
        store.set_gradient_compression({**LOW_RANK, "min_elements": "100"})
        store.init("matrix", np.zeros((3, 4), np.float32))
        store.broadcast("matrix", np.zeros((20, 30), np.float32))
        assert np.allclose(store.pushpull("matrix", np.ones((20, 30), np.float32)), 2, rtol=1e-5)

    make_job(2, 3, chunk_elements=64).parallel(work)


@pytest.mark.real_clock
@pytest.mark.slow
def test_a_key_of_a_codec_of_whole_keys_is_spread_by_a_broadcast_under_another(make_job: MakeJob) -> None:
    """Its home held all chunks, and went on waiting for them."""

    def work(store: DistStore) -> Any:
        store.set_gradient_compression(LOW_RANK)
        store.init("w", np.zeros((20, 30), np.float32))
        store.set_gradient_compression({"type": "2bit", "threshold": 1})
        store.broadcast("w", np.ones((20, 30), np.float32))
        assert len(store._keys["w"].servers) == 3
        return store.pushpull("w", np.ones((20, 30), np.float32))

    for found in make_job(2, 3, chunk_elements=64, timeout=5.0).parallel(work):
        np.testing.assert_array_equal(found, np.full((20, 30), 2.0))


class Limited:
    """Just what `check_whole` asks for."""

    def __init__(self, servers: int) -> None:
        self.key, self.servers, self.chunks = "w", set(range(servers)), range(10)


@pytest.mark.parametrize(
    ("servers", "limit", "text"), [(2, 10**6, "across 2 servers"), (1, 399, "CHUNK_ELEMENTS to at least 64")]
)
def test_a_push_that_cannot_be_is_refused_before_it_is_encoded(servers: int, limit: int, text: str) -> None:
    encoder = KeyEncoder("w", 600, np.dtype(np.float32), chunk_elements=64, shape=(20, 30))
    prepared = encoder.prepare(np.ones((20, 30), np.float32), PowerSgdParams(rank=2))
    key: Any = Limited(servers)
    with pytest.raises(ConfigError, match=text):
        check_whole([(key, prepared)], limit)
    check_whole([(Limited(1), prepared)], 400)  # type: ignore[list-item]
    assert not encoder.residual


def test_integer_keys_and_raw_settings_are_placed_as_ever() -> None:
    from kvstore.compression.policy import CompressionPolicy
    from kvstore.values.arrays import describe

    policy = CompressionPolicy.parse(LOW_RANK, {"raw.*": {"type": "none"}})
    counts = DistKey("counts", describe(np.zeros(600, np.int64), "counts"), 64, 3, 0)
    exempt = DistKey("raw.w", describe(np.zeros(600, np.float32), "raw.w"), 64, 3, 0)
    check_placement(policy, [counts, exempt])
