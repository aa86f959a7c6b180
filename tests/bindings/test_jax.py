"""Pytrees of JAX through a store, on two ranks."""

from __future__ import annotations

import sys
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import pytest

from kvstore.errors import ConfigError, NotSupportedError

pytestmark = pytest.mark.slow

MODULE = "kvstore.bindings.jax"


class Layer(NamedTuple):
    weight: Any
    bias: Any


@pytest.fixture
def jax() -> Any:
    pytest.importorskip("optax", reason="JAX and optax are not installed: pip install '.[jax]' in a clone")
    return pytest.importorskip("jax")


def test_any_tree_becomes_the_mean(jax: Any, make_job: Any) -> None:
    from kvstore.bindings.jax import average, broadcast

    def work(kv: Any) -> Any:
        tree = {"layers": [Layer(jax.numpy.full((3, 2), 1.0 + kv.rank), None), Layer(2 * kv.rank, np.ones(3))]}
        return broadcast(kv, tree), average(kv, tree), average(kv, {"layers": ()})

    for first, mean, nothing in make_job(workers=2, servers=2).parallel(work):
        assert jax.tree.map(lambda leaf: leaf.tolist(), (first, mean)) == (
            {"layers": [Layer([[1.0] * 2] * 3, None), Layer(0, [1.0] * 3)]},
            {"layers": [Layer([[1.5] * 2] * 3, None), Layer(1.0, [1.0] * 3)]},
        )
        assert nothing == {"layers": ()}


def test_a_float16_mean_does_not_overflow(jax: Any, make_job: Any) -> None:
    from kvstore.bindings.jax import average

    def work(kv: Any) -> Any:
        return average(kv, jax.numpy.full(2, 40_000 + 64 * kv.rank, "float16")).tolist()

    assert make_job(workers=2).parallel(work) == [[40_032] * 2] * 2


def test_the_mean_is_that_of_the_workers_that_are_left(jax: Any, make_job: Any) -> None:
    from kvstore.bindings.jax import average

    def work(kv: Any) -> Any:
        return float(average(kv, 2.0 * kv.rank)), kv.close() if kv.rank == 2 else float(average(kv, 2.0 * kv.rank))

    assert make_job(3, min_workers=1).parallel(work) == [(2, 1), (2, 1), (2, None)]


def test_bfloat16_is_exact(jax: Any, make_job: Any) -> None:
    """Every finite number comes through as it is, and a sum is rounded once."""
    from kvstore.bindings.jax import average, broadcast

    bits = np.arange(1 << 16, dtype=np.uint16)
    every = bits[(bits & 0x7F80) != 0x7F80].view(jax.numpy.bfloat16)
    drawn = np.random.default_rng(5).standard_normal((2, 5000)).astype(jax.numpy.bfloat16)
    expected = drawn.astype(np.float32).sum(0).astype(jax.numpy.bfloat16) / 2

    def work(kv: Any) -> Any:
        return broadcast(kv, jax.numpy.asarray(every)), average(kv, jax.numpy.asarray(drawn[kv.rank]))

    for copy, mean in make_job(workers=2).parallel(work):
        assert np.asarray(copy).tobytes() == every.tobytes()
        assert np.asarray(mean).tobytes() == expected.tobytes()


@pytest.mark.gate
def test_two_workers_train_as_one_does(jax: Any, make_job: Any) -> None:
    import optax

    from kvstore.bindings.jax import average_gradients, broadcast

    inputs = np.random.default_rng(6).standard_normal((20, 8, 5)).astype(np.float32)

    def loss(params: Any, batch: Any) -> Any:
        return ((batch @ params["w"] + params["b"] - batch.sum(1, keepdims=True)) ** 2).mean()

    gradient = jax.jit(jax.grad(loss))

    def train(params: Any, optimizer: Any, part: slice) -> Any:
        state = optimizer.init(params)
        for batch in inputs:
            updates, state = optimizer.update(gradient(params, batch[part]), state, params)
            params = optax.apply_updates(params, updates)
        return params

    def start(seed: int) -> Any:
        return {"w": np.full((5, 1), seed, np.float32), "b": jax.numpy.zeros(1)}

    def work(kv: Any) -> Any:
        optimizer = optax.chain(average_gradients(kv), optax.sgd(0.05, momentum=0.9))
        return train(broadcast(kv, start(kv.rank)), optimizer, slice(kv.rank, None, 2))

    alone = train(start(0), optax.sgd(0.05, momentum=0.9), slice(None))
    first, second = make_job(workers=2).parallel(work)
    for name in alone:
        assert first[name].tolist() == second[name].tolist()
        np.testing.assert_allclose(first[name], alone[name], rtol=1e-4, atol=1e-5)


def test_refusals(jax: Any, make_job: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    from kvstore.bindings.jax import average, average_gradients

    (kv,) = make_job().stores
    with pytest.raises(NotSupportedError, match="compile the gradient and the optimizer's update separately"):
        jax.jit(average_gradients(kv).update)({"w": np.ones(3)}, None)
    (asynchronous,) = make_job(store="dist_async").stores
    with pytest.raises(ConfigError, match="'dist_async' store has no synchronous rounds"):
        average(asynchronous, np.ones(3))
    with pytest.raises(ConfigError, match="rank 1 is a replacement worker"):
        average(SimpleNamespace(type="dist_sync", rank=1, replaces=True), np.ones(3))
    monkeypatch.setitem(sys.modules, "optax", None)
    with pytest.raises(ImportError, match="average_gradients needs optax"):
        average_gradients(kv)


@pytest.mark.parametrize("installed", [None, "0.4.13"])
def test_without_a_jax_that_works(installed: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    fake = None
    if installed is not None:
        fake = type(sys)("jax")
        numbers = tuple(map(int, installed.split(".")))
        vars(fake).update(__version__=installed, __version_info__=numbers, numpy=fake)
        monkeypatch.setitem(sys.modules, "jax.numpy", fake)
    monkeypatch.setitem(sys.modules, "jax", fake)
    monkeypatch.delitem(sys.modules, MODULE, raising=False)
    text = f"needs JAX 0.4.30 or later, not {installed}" if installed else "needs JAX"
    with pytest.raises(ImportError, match=rf"{text}.*pip install --upgrade jax optax"):
        __import__(MODULE)
