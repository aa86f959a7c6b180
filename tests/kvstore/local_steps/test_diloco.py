"""`LocalSteps` for arrays of any library, against the algorithm written as a plain loop."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import kvstore
from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import (
    ArrayError,
    ConfigError,
    KVStoreError,
    NonFiniteError,
    OperationTimeoutError,
    ParameterError,
)
from kvstore.local.store import LocalStore
from kvstore.runtime.handle import Handle
from kvstore.values.dtypes import NDArray
from tests.kvstore.conftest import make_job, wait_for_snapshot

__all__ = ["make_job"]

STEPS = 24
Weights = dict[str, Any]


def start(seed: int = 0) -> Weights:
    random = np.random.default_rng(seed)
    return {"w": random.standard_normal((40, 30)).astype("f4"), "b": random.standard_normal(()).astype("f4")}


def advance(weights: Weights, rank: int, step: int) -> None:
    """One step of SGD towards this rank's own target; rank 1 learns twice as fast."""
    target = np.float32(1 + rank + 0.1 * (step % 3))
    for array in weights.values():
        array -= np.float32(0.02 * (1 + rank)) * (array - target)


def plain_loop(
    workers: int, every: int, lr: float, momentum: float, delay: int = 0, fragments: int = 1
) -> list[Weights]:
    """The models of all workers after the algorithm in one process, in float64 where they meet."""
    common = {key: array.astype("f8") for key, array in start().items()}
    speed = {key: np.zeros_like(array) for key, array in common.items()}
    models = [start() for _ in range(workers)]
    sent: dict[str, list[NDArray]] = {}
    for step in range(STEPS):
        for rank, weights in enumerate(models):
            advance(weights, rank, step)
        for index, key in enumerate(common):
            since = (step + 1 - index % fragments * every // fragments) % every
            if since == 0:
                sent[key] = [weights[key].copy() for weights in models]
                progress = sum(common[key] - weights[key] for weights in models) / workers
                speed[key] = momentum * speed[key] + progress
                common[key] = common[key] - lr * (progress + momentum * speed[key])
            if since == delay and key in sent:
                for weights, before in zip(models, sent.pop(key), strict=True):
                    weights[key][...] = common[key] + (weights[key] - before)
    return models


def trained(store: Any, every: int, **settings: Any) -> Weights:
    weights = start(seed=store.rank)  # ranks start with rank 0's all the same
    local = kvstore.LocalSteps(store, weights, every, **settings)
    for step in range(STEPS):
        advance(weights, store.rank, step)
        assert local.step(weights) is weights
    return weights


def distance(found: Weights, expected: Weights) -> float:
    """Relative to how far the training went."""
    way = sum(float(np.square(expected[key] - array).sum()) for key, array in start().items())
    return float(np.sqrt(sum(float(np.square(found[key] - expected[key]).sum()) for key in expected) / way))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "average"),
    [
        ({"outer_lr": 0.7, "outer_momentum": 0.9}, False),
        ({"outer_lr": 0.7, "outer_momentum": 0.9}, True),
        ({"outer_lr": 1.0, "outer_momentum": 0.0}, False),
        ({"outer_lr": 0.7, "outer_momentum": 0.9, "delay": 4}, False),
        ({"outer_lr": 0.7, "outer_momentum": 0.9, "delay": 2, "fragments": 2}, False),
    ],
)
def test_raw_rounds_are_those_of_a_plain_loop(make_job: Any, settings: dict[str, Any], average: bool) -> None:
    """Three workers that progress unequally, in a store that sums and in one that averages."""

    def train(store: Any) -> Weights:
        return trained(store, 6, compression_params=None, **settings)

    loop_settings = {name.removeprefix("outer_"): value for name, value in settings.items()}
    for weights, expected in zip(
        make_job(3, 2, average=average).parallel(train), plain_loop(3, 6, **loop_settings), strict=True
    ):
        for key, array in expected.items():
            np.testing.assert_allclose(weights[key], array, rtol=1e-6, atol=1e-6)


@pytest.mark.slow
def test_two_bits_come_close(make_job: Any) -> None:
    results = make_job(2, 1).parallel(lambda store: trained(store, 6, outer_lr=0.7, outer_momentum=0.5))
    assert 1e-4 < distance(results[0], plain_loop(2, 6, 0.7, 0.5)[0]) < 0.2
    assert distance(results[0], results[1]) == 0


@pytest.mark.parametrize(
    ("settings", "lr", "momentum"),
    [
        ({"sync_every": 50}, 1.0, [0.0] * 20),
        ({"sync_every": 50, "outer_merge": "scaled", "outer_lr": 0.5}, 0.5, [0.0] * 3),
        ({"sync_every": 29, "outer_merge": "spectral"}, 1.0, [0.0] * 20),
        ({"sync_every": 30, "outer_merge": "spectral"}, 1.0, [0.5 * min(1, done / 16) ** 2 for done in range(20)]),
        ({"sync_every": 50, "outer_lr": 0.5}, 0.5, [0.9] * 3),
        ({"sync_every": 49, "outer_lr": 0.5}, 0.5, [0.0] * 3),
        ({"sync_every": 50, "outer_momentum": 0.5}, 0.7, [0.5] * 3),
        ({"sync_every": 50, "outer_momentum": 0.0}, 1.0, [0.0] * 3),
    ],
)
def test_outer_settings_that_are_left_out(settings, lr, momentum):
    weights = {"w": np.ones(3, "f4")}
    local = kvstore.LocalSteps(kvstore.create("device"), weights, compression_params=None, **settings)
    expected, buffer = 1.0, 0.0
    for factor in momentum:
        weights["w"] -= 0.5
        for _ in range(local.sync_every):
            local.step(weights)
        buffer = factor * buffer + 0.5
        expected -= lr * (0.5 + factor * buffer)
        np.testing.assert_allclose(weights["w"], expected, rtol=1e-5)


@pytest.mark.slow
def test_the_momentum_warms_up_identically_on_any_number_of_servers_and_across_a_snapshot(make_job, tmp_path):
    def train(store):
        weights = start()
        local = kvstore.LocalSteps(store, weights, 50, outer_merge="spectral")
        while local.steps < 300:
            advance(weights, store.rank, local.steps)
            local.step(weights)
        wait_for_snapshot(store)
        return weights["w"].tolist(), store.joined_at

    (whole, _), _ = make_job(2, 1, chunk_elements=512, checkpoint_dir=str(tmp_path), checkpoint_every=3).parallel(train)
    resumed = make_job(2, 3, chunk_elements=512, resume=resume_text(latest_whole(tmp_path)))
    assert resumed.parallel(train) == [(whole, 3)] * 2


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0, 4])
@pytest.mark.parametrize("compression", [None, {"type": "auto"}, {"type": "2bit", "threshold": 0.1}])
def test_a_training_goes_on_bit_for_bit(make_job: Any, tmp_path: Path, compression: Any, delay: int) -> None:
    """Interrupted between two rounds, or while one is in flight; the second half runs in a job of its own."""
    momentum = 0.0 if compression and compression["type"] == "2bit" else 0.9
    settings = {"outer_lr": 0.7, "outer_momentum": momentum, "compression_params": compression, "delay": delay}

    def first_part(store: Any) -> tuple[Weights, dict[str, Any]]:
        weights = start()
        local = kvstore.LocalSteps(store, weights, 6, **settings)
        for step in range(15):
            advance(weights, store.rank, step)
            local.step(weights)
        store.save(tmp_path / "servers")
        return weights, local.state_dict()

    saved = make_job(2, 2).parallel(first_part)

    def second_part(store: Any) -> Any:
        weights, state = saved[store.rank]
        local = kvstore.LocalSteps(store, start(), 6, **settings)
        store.load(tmp_path / "servers")
        local.load_state_dict(state)
        for step in range(15, STEPS):
            advance(weights, store.rank, step)
            local.step(weights)
        return weights

    uninterrupted = make_job(2, 2).parallel(lambda store: trained(store, 6, **settings))
    for found, expected in zip(make_job(2, 1).parallel(second_part), uninterrupted, strict=True):
        for key, array in expected.items():
            np.testing.assert_array_equal(found[key], array)


@pytest.mark.slow
def test_nan_on_one_worker_is_raised_on_all_and_changes_nothing(make_job: Any) -> None:
    def train(store: Any) -> tuple[NDArray, NDArray]:
        weights = {"w": np.zeros(100, "f4")}
        local = kvstore.LocalSteps(store, weights, 1, compression_params={"type": "int8"})
        weights["w"][:] = np.nan if store.rank else 1.0
        with pytest.raises(NonFiniteError, match=r"weights 'w' of worker 1 contain NaN.*restore"):
            local.step(weights)
        after = weights["w"].copy()
        weights["w"][:] = 2.0
        local.step(weights)
        return after, weights["w"]

    (first, later), (_, other) = make_job(2, 1).parallel(train)
    assert (first == 1.0).all()
    np.testing.assert_allclose(later, 2.0, rtol=0.01)
    np.testing.assert_array_equal(later, other)


class FailingStore(LocalStore):
    """A 'local' store whose next exchange ends with `error`: aborted if that has a `round`, else it is delivered."""

    def __init__(self) -> None:
        super().__init__()
        self.error: BaseException | None = None
        self.begun: list[Any] = []
        """The keys of each exchange, one after another."""

    def pushpull_async(self, key: Any, value: Any = None, out: Any = None, priority: int = 0) -> Handle:
        self.begun += key
        error, self.error = self.error, None
        if error is None:
            return super().pushpull_async(key, value, out, priority)
        if not isinstance(error, NonFiniteError):
            self.push(key, value)
        handle = Handle("exchange")
        handle.fail(error)
        return handle


ABORTED = NonFiniteError("NaN on another rank", round=2)


@pytest.mark.parametrize(("delay", "fragments"), [(0, 1), (2, 1), (2, 2), (3, 1)])
@pytest.mark.parametrize("error", [ABORTED, OperationTimeoutError("late"), KeyboardInterrupt()], ids=repr)
def test_after_an_error_each_step_counts_once(error: BaseException, delay: int, fragments: int) -> None:
    """A worker alone, with plain averaging, always goes on from its own values. All ranks begin equally many rounds."""
    store, weights = FailingStore(), {"a": np.zeros(3, "f4"), "b": np.zeros(3, "f4")}
    local = kvstore.LocalSteps(store, weights, 4, compression_params=None, delay=delay, fragments=fragments)
    failed = []
    for step in range(1, 17):
        for array in weights.values():
            array += 1
        store.error = error if step == 8 else None
        try:
            local.step(weights)
        except KVStoreError, KeyboardInterrupt:
            failed.append(step)
        assert {key: array.tolist() for key, array in weights.items()} == {"a": [step] * 3, "b": [step] * 3}
    assert failed == [8 + delay]
    assert sorted(store.begun) == ["a"] * 4 + ["b"] * 4


def test_a_checkpoint_knows_that_a_round_is_aborted(tmp_path: Path) -> None:
    """Taken before the worker raises it, which it would do two steps after the round began."""
    settings: dict[str, Any] = {"sync_every": 4, "delay": 2, "compression_params": None}
    store, weights = FailingStore(), {"w": np.zeros(3, "f4")}
    local = kvstore.LocalSteps(store, weights, **settings)
    for step in range(1, 10):
        weights["w"] += 1
        store.error = ABORTED if step == 8 else None
        local.step(weights)
    state = local.state_dict()
    store.save(tmp_path / "servers")

    store, later = FailingStore(), {"w": np.zeros(3, "f4")}
    local = kvstore.LocalSteps(store, later, **settings)
    store.load(tmp_path / "servers")
    local.load_state_dict(state)
    later["w"][:] = weights["w"]
    for step in range(10, 17):
        later["w"] += 1
        local.step(later)
        assert later["w"].tolist() == [step] * 3


@pytest.mark.slow
def test_nan_in_one_fragment_leaves_the_ranks_in_line(make_job: Any) -> None:
    """Both ranks raise in the same step, and their later rounds are of the same steps."""

    def train(store: Any) -> tuple[list[int], list[float]]:
        weights = {"a": np.zeros(100, "f4"), "b": np.zeros(100, "f4")}
        local = kvstore.LocalSteps(store, weights, 4, compression_params={"type": "int8"}, delay=2, fragments=2)
        raised_at = []
        for step in range(1, 25):
            for array in weights.values():
                array += 1
            if step == 8 and store.rank == 0:
                weights["a"][0] = np.nan
            try:
                local.step(weights)
            except NonFiniteError:
                raised_at.append(step)
            weights["a"][0] = weights["a"][1]
        return raised_at, [float(array.mean()) for array in weights.values()]

    for raised_at, values in make_job(2, 1).parallel(train):
        assert raised_at == [10]
        np.testing.assert_allclose(values, 24, rtol=0.01)


def test_a_store_serves_the_last_one_made() -> None:
    store, first, second = kvstore.create("local"), {"w": np.zeros(3, "f4")}, {"w": np.ones(3, "f4")}
    earlier = kvstore.LocalSteps(store, first, 1, compression_params=None)
    later = kvstore.LocalSteps(store, second, 1, compression_params=None)
    with pytest.raises(
        ConfigError, match=r"'local' store, which supports only one at a time: create one for the arrays"
    ):
        earlier.step(first)
    second["w"] += 1
    later.step(second)
    assert (first["w"].tolist(), second["w"].tolist()) == ([0.0] * 3, [2.0] * 3)


@pytest.mark.slow
def test_nested_arrays_that_nobody_can_write_come_back_new() -> None:
    jax = pytest.importorskip("jax", reason="jax is not installed")
    weights = {"dense": {"w": jax.numpy.ones((2, 3)), "b": jax.numpy.zeros(3)}}
    local = kvstore.LocalSteps(kvstore.create("device"), weights, 2, compression_params=None)
    weights = jax.tree.map(lambda array: array + 1, local.start)
    assert local.step(weights) is weights
    after = local.step(weights)
    assert after is not weights
    assert jax.tree.map(lambda array: array.tolist(), after) == {"dense": {"w": [[2.0] * 3] * 2, "b": [1.0] * 3}}


@pytest.mark.parametrize("name", ["2bit", "topk", "dgc", "1bit", "powersgd", "ef21", "sparseloco"])
def test_codecs_that_hold_back_are_refused_with_momentum_only(name: str) -> None:
    store, weights, params = kvstore.create("device"), {"w": np.ones(3, "f4")}, {"type": name}
    with pytest.raises(ParameterError, match=rf"is '{name}', allowed: .* without error feedback, or outer_momentum=0"):
        kvstore.LocalSteps(store, weights, 100, outer_momentum=0.9, compression_params=params)
    kvstore.LocalSteps(store, weights, 100, outer_momentum=0, compression_params=params)


def test_a_codec_that_holds_back_gets_the_plain_mean_by_default() -> None:
    weights = {"w": np.zeros(64, "f4")}
    local = kvstore.LocalSteps(kvstore.create("device"), weights, 50, compression_params={"type": "sparseloco"})
    for _ in range(100):
        weights["w"][0] += 1
        local.step(weights)
    assert weights["w"].tolist() == [100] + 63 * [0]


def test_what_does_not_fit_is_refused() -> None:
    store, weights = kvstore.create("device"), {"w": np.ones(3, "f4")}
    with pytest.raises(ParameterError, match="'sync_every' is 0"):
        kvstore.LocalSteps(store, weights, 0)
    with pytest.raises(ParameterError, match="outer_lr"):
        kvstore.LocalSteps(store, weights, outer_lr=-1)
    with pytest.raises(ParameterError, match="'arrays' is <class 'list'>"):
        kvstore.LocalSteps(store, [weights["w"]])  # type: ignore[arg-type]
    with pytest.raises(ArrayError, match="key 'n' has dtype int64"):
        kvstore.LocalSteps(store, {"n": np.ones(3, "i8")})
    local = kvstore.LocalSteps(store, weights, 1)
    with pytest.raises(ParameterError, match="the names that were passed initially; these differ: v, w"):
        local.step({"v": weights["w"]})
    with pytest.raises(ArrayError, match=r"'w': got shape \(1,\)"):
        local.step({"w": np.ones(1, "f4")})
    with pytest.raises(ParameterError, match="'state' is "):
        local.load_state_dict({})


@pytest.mark.slow
def test_an_asynchronous_store_is_refused(make_job: Any) -> None:
    with pytest.raises(ConfigError, match="got 'dist_async'"):
        kvstore.LocalSteps(make_job(1, 1, "dist_async").stores[0], {"w": np.ones(3, "f4")})


@pytest.mark.parametrize("error", [None, ABORTED], ids=repr)
@pytest.mark.parametrize("at", [0, 5, 7])
def test_set_weights_bypasses_the_outer_optimizer(at, error):
    """At the start, while a round is in flight, and between rounds; also if the round that carries it is aborted."""
    store, weights = FailingStore(), {"w": np.zeros(3, "f4")}
    local = kvstore.LocalSteps(store, weights, 4, outer_momentum=0.9, compression_params=None, delay=2)
    for step in range(20):
        if step == at:
            weights["w"][:] = 100
            local.set_weights(weights)
            store.error = error
        weights["w"] += step < at
        with contextlib.suppress(NonFiniteError):
            local.step(weights)
    assert weights["w"].tolist() == store.pull("w").tolist() == [100] * 3


@pytest.mark.parametrize("at", [0, 25, None])
def test_a_jump_without_set_weights_is_warned_of(at, caplog):
    weights = {"w": np.zeros(3, "f4")}
    local = kvstore.LocalSteps(kvstore.create("local"), weights, 10, compression_params=None)
    for step in range(40):
        weights["w"] += 1000 if step == at else 1
        local.step(weights)
    assert caplog.text.count("call LocalSteps.set_weights") == (at is not None)


@pytest.mark.slow
def test_rebind_with_a_round_in_flight_and_a_fragment_left_empty(make_job):
    def train(store):
        weights = {name: np.zeros(2, "f4") for name in "abc"}
        local = kvstore.LocalSteps(store, weights, 6, compression_params=None, delay=2, fragments=3)
        for step in range(1, 25):
            if step == 8:
                weights = local.rebind({"a": weights["a"], "new": np.full(3, 100.0 + store.rank)})
            for array in weights.values():
                array += 2 * store.rank * (step <= 12)
            local.step(weights)
        return {name: array.tolist() for name, array in weights.items()}

    assert make_job(2, 1).parallel(train) == [{"a": [12.0] * 2, "new": [105.0] * 3}] * 2


@pytest.mark.parametrize("call", ["step", "finish"])
def test_a_state_without_its_store_continues_from_the_workers_arrays(call):
    settings = {"sync_every": 2, "outer_lr": 0.5, "outer_momentum": 0, "compression_params": None}
    earlier = kvstore.LocalSteps(LocalStore(), {"w": np.full(1, 8, "f4")}, **settings)
    weights = earlier.step(earlier.start)
    local = kvstore.LocalSteps(LocalStore(), {"w": np.zeros(1, "f4")}, **settings)
    local.load_state_dict(earlier.state_dict())
    assert getattr(local, call)(weights)["w"] == local.kvstore.pull("w") == 8


def test_weights_that_are_restored_with_a_state_still_count_as_progress():
    weights = {"w": np.zeros(1, "f4")}
    local = kvstore.LocalSteps(LocalStore(), weights, 2, outer_lr=0.5, outer_momentum=0, compression_params=None)
    weights["w"] += 8
    local.step(weights)
    local.load_state_dict(local.state_dict())
    local.set_weights(weights)
    assert local.step(weights)["w"] == 4


def test_the_delay_can_be_read_and_set_to_what_it_is():
    assert kvstore.LocalSteps(LocalStore("device"), start(), 4, delay=2).delay == 2
    local = kvstore.LocalSteps(LocalStore("device"), start(), "auto", delay=0)
    local.delay = 0
    with pytest.raises(ParameterError, match="delay"):
        local.delay = 1


def test_the_name_of_a_store_is_not_a_store():
    with pytest.raises(ConfigError, match=r"requires a synchronous store .* got 'str'"):
        kvstore.LocalSteps("dist_sync", start())


@pytest.mark.slow
def test_a_delayed_round_does_not_write_to_immutable_arrays():
    jnp = pytest.importorskip("jax.numpy")
    zeros, moved = ({"w": jnp.asarray(np.full(1, value, "f4"))} for value in (0, 8))
    local = kvstore.LocalSteps(LocalStore(), zeros, 2, delay=1, outer_lr=0.5, outer_momentum=0, compression_params=None)
    assert [local.step(moved)["w"].tolist() for _ in range(3)] == [[8], [8], [4]]
    assert moved["w"].tolist() == [8]
