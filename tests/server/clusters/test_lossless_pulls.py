"""Lossless pulls in whole clusters: every pull equals the server's value bit for bit, and takes few bytes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest

from kvstore.distributed.lossless import STATE_FETCH_INTERVAL, LosslessContext
from kvstore.errors import NonFiniteError
from kvstore.optimizer import spec
from kvstore.optimizer.rules import Sgd
from tests.simulator.network import Faults

MakeCluster = Callable[..., Any]

CHUNK, ELEMENTS = 600, 1800
RAW = 4 * ELEMENTS
SHORT = 3 * (33 + 152)
"""For two workers, each chunk has the other one's push: a header, and 16 codes to a word of four bytes."""
TWO_BIT = {"type": "2bit", "threshold": 0.3}
ROUGH = Faults(delay=(0.0002, 0.05), stall=0.02, stall_seconds=3.0, disconnect=0.02, duplicate=0.05)
OPTIMIZERS: list[tuple[str, dict[str, Any], int]] = [
    ("sgd", {}, 0), ("sgd", {"momentum": 0.9}, 1), ("nag", {"momentum": 0.9}, 1), ("signum", {}, 1),
    ("signum", {"momentum": 0}, 0), ("adam", {}, 2), ("adam", {"eps": 1e-6}, 2), ("adamw", {}, 2), ("adagrad", {}, 1),
    ("rmsprop", {}, 1), ("rmsprop", {"centered": True, "clip_weights": 2}, 3), ("test", {}, 0),
]  # fmt: skip
"""With the number of state arrays."""


def start(make_cluster: MakeCluster, dtype: Any = np.float32, whole: bool = False, **settings: Any) -> Any:
    """Key 'w' has three chunks, and all workers ask for lossless pulls."""
    cluster = make_cluster(**{"chunk_elements": CHUNK, "message_bytes": 4096, "credit_bytes": 4096} | settings)
    cluster.init("w", np.linspace(-1, 1, ELEMENTS).astype(dtype), on_one_server=whole)
    for worker in cluster.workers:
        worker.keys["w"].lossless = LosslessContext(range(len(cluster.servers)))
    cluster.set_compression(TWO_BIT)
    return cluster


def gradient(worker: Any) -> Any:
    key = worker.keys["w"]
    return np.random.default_rng([worker.rank, key.round]).standard_normal(ELEMENTS).astype(key.dtype)


def chunks(cluster: Any) -> list[Any]:
    keys = [cluster.simulator.machine(name).shard.stored.get("w") for name in cluster.servers]
    return sorted((chunk for key in keys if key for chunk in key.chunks.values()), key=lambda chunk: chunk.index)


def push(cluster: Any, codec: dict[str, Any] = TWO_BIT) -> None:
    cluster.wait([worker.push("w", gradient(worker), **codec) for worker in cluster.workers])


def pull(cluster: Any) -> int:
    """Check that all workers get the servers' value, and return the bytes that the last one has received."""
    counters = cluster.workers[-1].keys["w"].counters
    before, values = counters.pulled_bytes, cluster.pull_all("w")
    assert {value.tobytes() for value in values} == {b"".join(chunk.value.tobytes() for chunk in chunks(cluster))}
    return int(counters.pulled_bytes - before)


def train(cluster: Any, rounds: int, codec: dict[str, Any] = TWO_BIT) -> list[int]:
    return [push(cluster, codec) or pull(cluster) for _ in range(rounds)]  # type: ignore[func-returns-value]


@pytest.mark.parametrize("average", [False, True])
@pytest.mark.parametrize(
    ("workers", "short"),
    [(1, 0), (2, SHORT), (3, 3 * 4 * 7 + ELEMENTS // 2), (7, 3 * 4 * 15 + ELEMENTS // 2), (8, 3 * 4 * 17 + ELEMENTS)],
)
def test_sums_and_means(make_cluster: MakeCluster, workers: int, short: int, average: bool) -> None:
    """From three workers on, a table of the sum's levels and their codes are shorter than the others' pushes."""
    cluster = start(make_cluster, workers=workers, average=average)
    assert train(cluster, 3) == [RAW, short, short]
    assert not cluster.workers[0].keys["w"].receiver._copies, "a sum needs no copy"


@pytest.mark.parametrize(("name", "params", "arrays"), OPTIMIZERS)
def test_workers_repeat_updates(make_cluster: MakeCluster, name: str, params: dict[str, Any], arrays: int) -> None:
    cluster = start(make_cluster)
    schedule = {"name": "cosine", "max_update": 5}
    cluster.set_optimizer(name, wd=0.01, rescale_grad=0.3, schedule=schedule, lr_mult={"w": 0.7}, **params)
    assert train(cluster, 4) == [(1 + arrays) * RAW, SHORT, SHORT, SHORT]
    assert pull(cluster) == 0, "the worker has this version"


def test_rounds_with_an_uncompressed_push_are_sent_uncompressed(make_cluster: MakeCluster) -> None:
    cluster = start(make_cluster)
    cluster.set_optimizer("sgd")
    assert train(cluster, 2) == [RAW, SHORT]
    assert train(cluster, 2, {}) == [RAW, RAW]
    assert train(cluster, 2) == [RAW, SHORT]
    first, second = cluster.workers
    for codec, expected in [({"threshold": 0.6}, SHORT), ({"threshold": 0.4}, SHORT), (None, RAW)]:
        first.push("w", gradient(first), **TWO_BIT)
        second.push("w", gradient(second), **(TWO_BIT | codec if codec else {}))
        assert pull(cluster) == expected


def test_an_aborted_round_changes_nothing(make_cluster: MakeCluster) -> None:
    cluster = start(make_cluster)
    cluster.set_optimizer("adam")
    train(cluster, 2)
    first, second = cluster.workers
    cluster.wait([first.refuse("w"), second.push("w", gradient(second), **TWO_BIT)])
    with pytest.raises(NonFiniteError):
        cluster.pull_all("w")
    second.keys["w"].aborts_raised_until = 3
    assert train(cluster, 1) == [SHORT]


def test_a_new_optimizer_has_new_state(make_cluster: MakeCluster) -> None:
    cluster = start(make_cluster)
    for params, first in [({"momentum": 0.9}, 2 * RAW), ({"momentum": 0.9}, 2 * RAW), ({}, SHORT)]:
        cluster.set_optimizer("sgd", **params)
        assert train(cluster, STATE_FETCH_INTERVAL) == [first] + [SHORT] * (STATE_FETCH_INTERVAL - 1)


def test_a_worker_that_skips_every_other_round_fetches_the_state_once(make_cluster: MakeCluster) -> None:
    cluster = start(make_cluster)
    cluster.set_optimizer("adam")
    sizes = []
    for _ in range(2 * STATE_FETCH_INTERVAL):
        push(cluster)
        sizes += train(cluster, 1)
    assert sizes == [3 * RAW, *[RAW] * (2 * STATE_FETCH_INTERVAL - 1)]
    assert train(cluster, 2) == [3 * RAW, SHORT]


def test_a_worker_whose_copies_are_of_little_use_fetches_them_more_and_more_seldom(make_cluster: MakeCluster) -> None:
    cluster = start(make_cluster)
    sizes = []
    for _ in range(3 * STATE_FETCH_INTERVAL + 1):
        cluster.set_optimizer("adam")
        sizes += train(cluster, 1)
    assert sizes == [
        3 * RAW,
        *[RAW] * (STATE_FETCH_INTERVAL - 1),
        3 * RAW,
        *[RAW] * (2 * STATE_FETCH_INTERVAL - 1),
        3 * RAW,
    ]


def test_a_worker_that_skips_rounds_seldom_fetches_master_weights(make_cluster: MakeCluster) -> None:
    cluster = start(make_cluster, dtype=np.float16)
    cluster.set_optimizer("sgd")
    sizes = []
    for _ in range(STATE_FETCH_INTERVAL):
        push(cluster)
        sizes += train(cluster, 1)
    assert sizes == [RAW, *[RAW // 2] * (STATE_FETCH_INTERVAL - 1)]


def test_values_that_are_not_finite_are_sent_uncompressed(make_cluster: MakeCluster) -> None:
    cluster = start(make_cluster)
    cluster.set_optimizer("sgd", learning_rate=1e30, rescale_grad=1e30)
    assert train(cluster, 3) == [RAW] * 3


def test_an_update_with_another_result_is_pulled_again_before_the_next_push(
    make_cluster: MakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    def run(differs: bool) -> tuple[list[bytes], list[int]]:
        cluster = start(make_cluster)
        cluster.set_optimizer("sgd", momentum=0.9)
        train(cluster, 2)
        if differs:
            cluster.workers[-1].keys["w"].receiver._copies[1].state["momentum"][0] += 1
        pulls = []
        for worker in cluster.workers * 3:  # nothing waits, so a push that is let go too early changes a pulled value
            worker.push("w", gradient(worker), **TWO_BIT)
            pulls += [worker.pull("w"), worker.pull("w")]
        cluster.wait([operation for operation, _ in pulls])
        return [value.tobytes() for _, value in pulls], train(cluster, STATE_FETCH_INTERVAL + 2)[-2:]

    expected, sizes = run(differs=False)
    assert sizes == [SHORT] * 2
    assert run(differs=True) == (expected, [RAW] * 2)
    assert caplog.text.count("pulled uncompressed from now on") == 1


def test_a_users_rule_is_not_repeated(make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    class Noisy(Sgd):
        def apply(self, value: Any, grad: Any, state: Any, rates: Any) -> Any:
            return value + np.random.random(value.size).astype(np.float32)

    monkeypatch.setitem(spec.OPTIMIZERS, "noisy", Noisy)
    cluster = start(make_cluster)
    cluster.set_optimizer("noisy")
    assert train(cluster, 3) == [RAW] * 3
    assert not cluster.workers[0].keys["w"].receiver._copies


@pytest.mark.parametrize(
    ("settings", "sizes"),
    [
        ({"dtype": np.float16}, [RAW, SHORT, SHORT]),  # the copy has the master weights
        ({"dtype": np.float64}, [2 * RAW, SHORT, SHORT]),
        ({"whole": True}, [RAW, SHORT, SHORT]),
        ({"sync": False}, [RAW] * 3),
    ],
)
def test_other_kinds_of_keys(make_cluster: MakeCluster, settings: dict[str, Any], sizes: list[int]) -> None:
    cluster = start(make_cluster, **settings)
    cluster.set_optimizer("sgd")
    assert train(cluster, 3) == sizes


def test_what_compressed_pulls_left_unsent_is_not_lost(make_cluster: MakeCluster) -> None:
    cluster = start(make_cluster)
    train(cluster, 2)
    cluster.set_compression(TWO_BIT | {"pull": "eden"})
    train(cluster, 2)
    cluster.set_compression(TWO_BIT)
    assert train(cluster, 2) == [RAW, SHORT]


def test_a_lost_worker_and_its_replacement(make_cluster: MakeCluster) -> None:
    cluster = start(make_cluster, workers=3, min_workers=1, average=True)
    cluster.set_optimizer("sgd", momentum=0.9)
    of_three = 3 * 4 * 7 + ELEMENTS // 2
    assert train(cluster, 2) == [2 * RAW, of_three]
    lost = cluster.workers.pop()
    cluster.simulator.kill(lost.name)
    assert train(cluster, 2) == [SHORT, SHORT]
    joiner = cluster.add_joiner("joiner", lost.rank)
    cluster.run_until(lambda: cluster.session("joiner") is not None, 5.0, "the joiner's start")
    joiner.enter("w", lost)
    joiner.keys["w"].lossless = LosslessContext(range(len(cluster.servers)))
    joiner.keys["w"].choose_receiver(lost.policy)
    cluster.workers.append(joiner)
    assert train(cluster, 2) == [2 * RAW, of_three]


@pytest.mark.parametrize("seed", range(24))
def test_random_jobs_on_a_rough_network_equal_those_with_uncompressed_pulls(
    make_cluster: MakeCluster, seed: int, caplog: pytest.LogCaptureFixture
) -> None:
    rng = np.random.default_rng(seed)
    settings = {"workers": int(rng.integers(1, 5)), "servers": int(rng.integers(1, 4)), "average": rng.random() < 0.5}
    name, params, _ = OPTIMIZERS[seed // 2] if seed % 6 else ("", {}, 0)
    params = params | {"learning_rate": rng.random(), "wd": rng.choice([0, 0.03]), "rescale_grad": rng.random()}
    params |= {"clip_gradient": 0.2} if rng.random() < 0.5 else {}
    codec = {"type": "2bit", "threshold": rng.choice([str(rng.random()), "auto"])}

    def program(worker: Any, values: list[Any]) -> Iterator[Any]:
        """After four plain rounds, it sometimes skips a pull, repeats one, or does not wait for one."""
        habits, in_flight = np.random.default_rng([seed, worker.rank]), []
        for number in range(12):
            worker.push("w", gradient(worker) * (1 + worker.rank), **codec)
            for _ in range(habits.choice([0, 1, 1, 1, 2]) if number > 3 else 1):
                operation, value = worker.pull("w")
                in_flight.append(operation)
                values.append(value)
            while in_flight and (number <= 3 or number == 11 or habits.random() < 0.7):
                operation = in_flight.pop()
                yield operation
                assert operation.error is None

    def run(lossless: bool) -> tuple[list[list[bytes]], int]:
        cluster = start(make_cluster, seed=seed, faults=ROUGH if lossless else None, **settings)
        if not lossless:
            cluster.set_compression(None)
        if name:
            cluster.set_optimizer(name, **params)
        values: list[list[Any]] = [[] for _ in cluster.workers]
        cluster.run_programs([program(worker, values[worker.rank]) for worker in cluster.workers])
        pulled = sum(worker.keys["w"].counters.pulled_bytes for worker in cluster.workers)
        return [[value.tobytes() for value in own] for own in values], pulled

    (values, pulled), (expected, uncompressed) = run(True), run(False)
    assert values == expected
    assert pulled != uncompressed
    assert "pulled uncompressed from now on" not in caplog.text
