"""Pulled values that travel compressed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import pytest

import kvstore

pytestmark = pytest.mark.slow

if TYPE_CHECKING:  # of the prelude that every worker's script begins with

    def caught(call: Any, *args: Any, **kwargs: Any) -> list[Any] | None: ...


CHUNKS = {"KVSTORE_CHUNK_ELEMENTS": "4096"}


def train(kv: Any, numbers: range) -> list[str]:
    """Rounds of two keys; returns what each round gave, as text. Users change what they pulled."""
    found: list[str] = []
    out: dict[str, Any] = {"w": np.zeros((100, 100), np.float32), "h": np.zeros((50, 100), np.float16)}
    for number in numbers:
        for name, value in out.items():
            gradient = np.random.default_rng([kv.rank, number]).standard_normal(value.shape).astype(value.dtype)
            kv.pushpull(name, gradient, out=value)
            found.append(value.tobytes().hex()[-64:] + str(hash(value.tobytes())))
            value[...] = 7
    return found


def rounds_before_and_after_a_save(path: str, optimizer: bool) -> Any:
    with kvstore.create("dist_sync") as kv:
        if optimizer:
            kv.set_optimizer("adam", learning_rate=0.01)
        kv.set_gradient_compression({"type": "2bit", "pull": "auto"})
        kv.init("w", np.ones((100, 100), np.float32))
        kv.init("h", np.ones((50, 100), np.float16))
        first = kv.pull("w")
        found = train(kv, range(1, 4))
        kv.save(path)
        before = kv.stats()["total"]["pulled_bytes"]
        rest = train(kv, range(4, 7))
        again = [kv.pull("w").tobytes() == kv.pull("w").tobytes()]
        pulled = kv.stats()["total"]["pulled_bytes"] - before
        raw = 3 * (4 * 10000 + 2 * 5000)
        kv.clear_gradient_compression()
        exact = kv.pull("w")
        return {
            "first": bool((first == 1).all()), "rounds": found, "rest": rest, "again": again, "ratio": raw / pulled,
            "exact": float(np.abs(exact).max()),
        }  # fmt: skip


def rounds_after_a_load(path: str) -> Any:
    with kvstore.create("dist_sync") as kv:
        kv.set_gradient_compression({"type": "2bit", "pull": "auto"})
        kv.init("w", np.zeros((100, 100), np.float32))
        kv.init("h", np.zeros((50, 100), np.float16))
        kv.load(path)
        return train(kv, range(4, 7))


@pytest.mark.parametrize("optimizer", [True, False])
@pytest.mark.fresh_processes
def test_all_ranks_hold_the_same_bits_also_in_a_resumed_run(run_here: Any, tmp_path: Any, optimizer: bool) -> None:
    env = {**CHUNKS, "PYTHONHASHSEED": "0"}
    path = str(tmp_path / "saved")
    args = {"path": path, "optimizer": optimizer}
    first, second = run_here(rounds_before_and_after_a_save, servers=2, uses=[train], env=env, args=args).ok()
    assert first == second
    assert first["first"] and first["again"] == [True]
    assert first["ratio"] > 11, "a float32 takes 2 bits and a half-precision number too"
    resumed = run_here(rounds_after_a_load, servers=1, uses=[train], env=env, args={"path": path})
    assert resumed.ok() == [first["rest"]] * 2


def refused() -> Any:
    with kvstore.create("dist_async") as kv:
        found = [caught(kv.set_gradient_compression, {"type": "2bit", "pull": pull}) for pull in ("auto", "none")]
        return [*found, caught(kv.set_gradient_compression, {"type": "2bit"}, {"w": {"type": "auto"}})]


def test_asynchronous_stores_refuse_it_with_the_reason(run_here: Any) -> None:
    (result,) = run_here(refused, workers=1, servers=1).ok()
    for error in (result[0], result[2]):
        assert error[0] == "ParameterError"
        assert "'none' on 'dist_async': compressed pulls need all workers" in error[1]
    assert result[1] is None
