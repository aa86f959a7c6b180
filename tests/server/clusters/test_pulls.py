"""Whole clusters whose pulled values travel encoded: all ranks hold the same bits, and what is left out comes later."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import ml_dtypes
import numpy as np
import pytest

from kvstore.compression.codec import Context
from kvstore.compression.copies import encode_difference
from kvstore.errors import NonFiniteError
from kvstore.server.shard import publish as publishing
from tests.simulator.network import Faults

MakeCluster = Callable[..., Any]
Array = np.ndarray[Any, Any]

SHAPE = (20, 30)  # 10 chunks of 64 elements, the last one shorter
ROUGH = Faults(delay=(0.0002, 0.05), stall=0.02, stall_seconds=3.0, disconnect=0.01, duplicate=0.05)
SEEDS = 40
PULLS = {"type": "2bit", "pull": "eden"}
"""The codec of pushes is given with each push here."""
ROUNDS = 12


def gradient(rank: int, number: int, dtype: Any = np.float32) -> Any:
    return np.random.default_rng([rank, number]).standard_normal(SHAPE).astype(dtype)


def train(cluster: Any, numbers: range, dtype: Any = np.float32) -> Any:
    """Push and pull; return the last value, which all ranks have."""
    for number in numbers:
        cluster.wait([worker.push("w", gradient(worker.rank, number, dtype)) for worker in cluster.workers])
        values = cluster.pull_all("w")
        assert len({value.tobytes() for value in values}) == 1
    return values[0]


def pulled_bytes(cluster: Any) -> int:
    return sum(worker.keys["w"].counters.pulled_bytes for worker in cluster.workers)


def chunks(cluster: Any) -> list[Any]:
    """Of key 'w', in order."""
    keys = [cluster.simulator.machine(name).shard.stored.get("w") for name in cluster.servers]
    return sorted((chunk for key in keys if key for chunk in key.chunks.values()), key=lambda chunk: chunk.index)


@pytest.mark.parametrize("dtype", [np.float32, np.float64, np.float16, ml_dtypes.bfloat16])
@pytest.mark.parametrize("pull", ["auto", "int8", {"type": "qsgd", "bits": 4}])
def test_workers_follow_the_optimizers_value(make_cluster: MakeCluster, pull: Any, dtype: Any) -> None:
    """What a round leaves out is sent by later ones: the distance stays that of one round, however many there were."""
    found = []
    for setting in ({"type": "2bit", "pull": pull}, {"type": "2bit"}):
        cluster = make_cluster(workers=2, servers=2)
        cluster.set_optimizer("sgd", learning_rate=0.125)
        cluster.set_compression(setting)
        cluster.init("w", np.ones(SHAPE, dtype))
        assert np.array_equal(cluster.pull_all("w")[1], np.ones(600, dtype)), "the first value is exact"
        found.append(train(cluster, range(1, ROUNDS + 1), dtype).astype(np.float64))
    held, value = found
    step = 0.125 * np.linalg.norm(gradient(0, ROUNDS) + gradient(1, ROUNDS))
    assert np.linalg.norm(held - value) < 0.6 * step
    master = np.concatenate([chunk.master for chunk in chunks(cluster)])
    assert np.allclose(master, value, atol=0.05 if np.dtype(dtype).itemsize == 2 else 1e-6)


def unsent(cluster: Any) -> Array:
    """What the sums of key 'w' still lack."""
    return np.concatenate([chunk.unsent for chunk in chunks(cluster)])


def test_without_an_optimizer_what_a_sum_lacks_is_in_the_next(make_cluster: MakeCluster) -> None:
    """DoubleSqueeze: all that was pulled is all that was pushed, but for what the servers still keep.

    Once pulls are raw again, nothing is missing.
    """
    cluster = make_cluster(workers=2, servers=2)
    cluster.set_compression(PULLS)
    cluster.init("w", np.zeros(SHAPE, np.float32))
    pulled, pushed = np.zeros(600), np.zeros(600)
    for number in range(1, ROUNDS + 1):
        pulled += train(cluster, range(number, number + 1))
        pushed += (gradient(0, number) + gradient(1, number)).reshape(-1)
    rest = unsent(cluster)
    assert np.allclose(pulled + rest, pushed, atol=1e-4)
    assert 0 < np.linalg.norm(rest) < 0.6 * np.linalg.norm(gradient(0, ROUNDS) + gradient(1, ROUNDS))
    held = cluster.pull_all("w")[0]
    cluster.set_compression(None)
    assert all(np.array_equal(value, held) for value in cluster.pull_all("w")), "a sum changed without a round"
    for number in range(ROUNDS + 1, ROUNDS + 3):
        pulled += train(cluster, range(number, number + 1))
        pushed += (gradient(0, number) + gradient(1, number)).reshape(-1)
        assert np.allclose(pulled, pushed, atol=1e-4)


def test_what_sums_lack_is_dropped_where_no_flush_is_wanted(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(workers=2, servers=2)
    cluster.set_compression(PULLS)
    cluster.init("w", np.zeros(SHAPE, np.float32))
    train(cluster, range(1, 3))
    cluster.set_compression(None, flush=False)
    assert np.array_equal(train(cluster, range(3, 4)), (gradient(0, 3) + gradient(1, 3)).reshape(-1))


def test_an_optimizer_set_after_sums_starts_from_what_workers_hold(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(workers=2, servers=2)
    cluster.set_compression(PULLS)
    cluster.init("w", np.zeros(SHAPE, np.float32))
    held = train(cluster, range(1, 4))
    cluster.set_optimizer("sgd", learning_rate=0.1)
    for _ in range(2):
        cluster.wait([worker.push("w", np.zeros(SHAPE, np.float32)) for worker in cluster.workers])
        assert all(np.array_equal(value, held) for value in cluster.pull_all("w"))


@pytest.mark.parametrize(
    ("pull", "dtype", "optimizer", "expected"),
    [
        ("fp16", np.float32, True, [1e5, 1e5, 0, 0]),
        ("fp16", np.float32, False, [-1e5, 0, 1e5, 0]),
        ("auto", np.float16, False, [-np.inf, 0, np.inf, 0]),
    ],
)
def test_what_is_beyond_the_range_of_codec_or_key_travels_raw(
    make_cluster: MakeCluster, pull: str, dtype: Any, optimizer: bool, expected: list[float]
) -> None:
    """Else what was cut off would come in later rounds, which have nothing to do with it."""
    cluster = make_cluster(workers=2, servers=1)
    if optimizer:
        cluster.set_optimizer("sgd", learning_rate=1.0, rescale_grad=1.0)
    cluster.set_compression({"type": "2bit", "pull": pull})
    cluster.init("w", np.zeros(SHAPE, dtype))
    for each, value in zip([-5e4, 0, 5e4, 0], expected, strict=True):
        cluster.wait([worker.push("w", np.full(SHAPE, each, dtype)) for worker in cluster.workers])
        assert all((pulled == value).all() for pulled in cluster.pull_all("w"))


@pytest.mark.parametrize("optimizer", [True, False])
def test_a_round_takes_two_bits_an_element_and_a_value_that_is_there_none(
    make_cluster: MakeCluster, optimizer: bool
) -> None:
    cluster = make_cluster(workers=2, servers=1, chunk_elements=4096, credit_bytes=1 << 20)
    if optimizer:
        cluster.set_optimizer("sgd", learning_rate=0.1)
    cluster.set_compression(PULLS)
    cluster.init("w", np.zeros(SHAPE, np.float32))
    cluster.pull_all("w")
    raw = pulled_bytes(cluster)
    train(cluster, range(1, 2))
    encoded = pulled_bytes(cluster) - raw
    cluster.pull_all("w")
    two_bits = 4 + 1024 // 4  # a scale, and codes of 600 elements padded to a power of two
    assert (raw, encoded) == (2 * 2400, 2 * two_bits)
    assert pulled_bytes(cluster) == raw + encoded


def test_values_are_encoded_once_for_all_workers(make_cluster: MakeCluster, monkeypatch: Any) -> None:
    encoded: list[int] = []

    def counted(difference: Any, codec: Any, context: Context) -> Any:
        encoded.append(context.chunk)
        return encode_difference(difference, codec, context)

    monkeypatch.setattr(publishing, "encode_difference", counted)
    for workers in (1, 5):
        cluster = make_cluster(workers=workers, servers=2)
        cluster.set_compression(PULLS)
        cluster.init("w", np.zeros(SHAPE, np.float32))
        train(cluster, range(1, 4))
    assert len(encoded) == 2 * 3 * 10


@pytest.mark.parametrize("optimizer", [True, False])
def test_with_auto_rows_without_a_gradient_stay_exact(make_cluster, optimizer):
    """A sum has no trace of the rows of earlier rounds, and an optimizer's value changes in no other rows."""
    cluster = make_cluster(workers=2, servers=2)
    if optimizer:
        cluster.set_optimizer("adam", learning_rate=0.1)
    cluster.set_compression({"type": "auto"})
    cluster.init("w", np.ones(SHAPE, np.float32))
    cluster.pull_all("w")
    for row in (3, 8, 17):
        one_row = gradient(0, row) * (np.arange(20) == row)[:, None]
        before = pulled_bytes(cluster)
        cluster.wait([worker.push("w", one_row) for worker in cluster.workers])
        value = cluster.pull_all("w")[1].reshape(SHAPE)
        changed = np.flatnonzero((value != (1 if optimizer else 0)).any(axis=1)).tolist()
        assert changed == ([seen for seen in (3, 8, 17) if seen <= row] if optimizer else [row])
        assert pulled_bytes(cluster) - before < 2 * 2400 / 16


@pytest.mark.parametrize("pull", ["eden", "auto"])
def test_values_do_not_depend_on_the_number_of_servers(make_cluster: MakeCluster, pull: str) -> None:
    found = set()
    for servers in (1, 2, 3):
        cluster = make_cluster(workers=2, servers=servers)
        cluster.set_optimizer("adam", learning_rate=0.1)
        cluster.set_compression({**PULLS, "pull": pull})
        cluster.init("w", np.zeros(SHAPE, np.float32))
        found.add(train(cluster, range(1, 4)).tobytes())
    assert len(found) == 1


@pytest.mark.parametrize("optimizer", [True, False])
def test_who_missed_rounds_gets_what_the_others_hold(make_cluster: MakeCluster, optimizer: bool) -> None:
    cluster = make_cluster(workers=3, servers=2)
    if optimizer:
        cluster.set_optimizer("sgd", learning_rate=0.1)
    cluster.set_compression(PULLS)
    cluster.init("w", np.zeros(SHAPE, np.float32))
    present, absent = cluster.workers[:2], cluster.workers[2]
    for number in range(1, 5):
        cluster.wait([worker.push("w", gradient(worker.rank, number)) for worker in cluster.workers])
        pulls = [worker.pull("w") for worker in present]
        cluster.wait([operation for operation, _ in pulls])
    operation, late = absent.pull("w")
    cluster.wait([operation])
    assert late.tobytes() == pulls[0][1].tobytes() == pulls[1][1].tobytes()
    train(cluster, range(5, 8))


def test_values_that_are_not_finite_travel_raw_with_what_was_left_out(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(workers=2, servers=2)
    cluster.set_compression(PULLS)
    cluster.init("w", np.zeros(SHAPE, np.float32))
    train(cluster, range(1, 3))
    broken = gradient(0, 3)
    broken[0, 5] = np.inf
    broken[1, 5] = np.nan
    expected = (broken + gradient(1, 3)).reshape(-1) + unsent(cluster)
    cluster.wait([cluster.workers[0].push("w", broken), cluster.workers[1].push("w", gradient(1, 3))])
    for value in cluster.pull_all("w"):
        assert np.array_equal(value[:64], expected[:64], equal_nan=True), "the chunk with infinity is exact"
        assert np.isfinite(value[64:]).all()
    assert np.isfinite(train(cluster, range(4, 7))).all()


def test_broadcast_and_the_end_of_the_setting_bring_exact_values(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(workers=2, servers=2)
    cluster.set_optimizer("sgd", learning_rate=0.1)
    cluster.set_compression(PULLS)
    cluster.init("w", np.zeros(SHAPE, np.float32))
    held = train(cluster, range(1, 4))
    master = np.concatenate([chunk.master for chunk in chunks(cluster)])
    assert not np.array_equal(held, master)
    cluster.set_compression(None)
    assert all(np.array_equal(value, master) for value in cluster.pull_all("w"))
    cluster.set_compression(PULLS)
    train(cluster, range(4, 6))
    value = gradient(7, 7)
    cluster.init("w", value, epoch=2)
    assert all(np.array_equal(pulled, value.reshape(-1)) for pulled in cluster.pull_all("w"))
    train(cluster, range(6, 8))


def program(worker: Any, codecs: list[Any], found: list[Array | None]) -> Iterator[Any]:
    """Rounds without waiting for the pulls between them; a third of them aborted, one worker not pulling each."""
    pulls = []
    for number, codec in enumerate(codecs, 1):
        if codec is None and number % 2 == worker.rank % 2:
            yield worker.refuse("w")
            found.append(None)
            continue
        yield worker.push("w", gradient(worker.rank, number), **(codec or {}))
        if (number + worker.rank) % 4 == 0:
            found.append(None)
            continue
        operation, value = worker.pull("w")
        found.append(value)
        pulls.append((operation, len(found) - 1))
        if number % 3:
            yield operation
    for operation, place in pulls:
        yield operation
        if operation.error is not None:
            assert isinstance(operation.error, NonFiniteError), "only aborted rounds are errors"
            worker.keys["w"].aborts_raised_until = max(worker.keys["w"].aborts_raised_until, place + 1)
            found[place] = None


@pytest.mark.parametrize("seed", range(SEEDS))
def test_all_ranks_hold_the_same_bits_over_a_rough_network(make_cluster: MakeCluster, seed: int) -> None:
    generator = np.random.default_rng(seed)
    workers = 2 + seed % 3
    cluster = make_cluster(seed, workers, 1 + seed % 2, ROUGH, timeout=300.0, dead_after=30.0)  # stalls add up
    if seed % 4 > 1:
        cluster.set_optimizer("nag", learning_rate=0.05, momentum=0.5)
    cluster.init("w", np.zeros(SHAPE, np.float32))
    compared = 0
    settings = [PULLS, {"type": "2bit", "pull": "int8"}, None, {"type": "auto"}]
    for phase, setting in enumerate(settings):
        cluster.set_compression(setting)
        choices = [{}, {"type": "eden"}, {"type": "2bit"}, None]
        codecs = [choices[choice] for choice in generator.integers(0, 4 if phase else 3, 8)]
        found: list[list[Array | None]] = [[] for _ in range(workers)]
        for worker in cluster.workers:
            worker.ended = False
        cluster.run_programs([program(worker, codecs, found[worker.rank]) for worker in cluster.workers], limit=2000.0)
        for number, values in enumerate(zip(*found, strict=True), 1):
            distinct = {value.tobytes() for value in values if value is not None}
            assert len(distinct) <= 1, f"seed {seed}, {setting}, round {number}"
            compared += sum(value is not None for value in values) - len(distinct)
        for worker in cluster.workers:
            worker.keys["w"].aborts_raised_until = worker.keys["w"].round
        final = {value.tobytes() for value in cluster.pull_all("w")}
        assert len(final) == 1, f"seed {seed}, after {setting}"
        held = np.concatenate([chunk.value for chunk in chunks(cluster)])
        assert final == {held.tobytes()}, "workers hold what the servers think"
    assert compared > 8, f"seed {seed}"
