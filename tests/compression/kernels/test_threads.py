"""Kernels on several threads: what runs at once, what does not, and that results do not depend on it."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
from threadpoolctl import ThreadpoolController

import kvstore
from kvstore.compression.kernels import threads
from kvstore.compression.kernels.threads import HostLoad, in_parallel, thread_count, threads_for, yielding
from kvstore.errors import ConfigError
from kvstore.server.shard.node import ServerStateMachine
from tests.kvstore.conftest import make_job

__all__ = ["make_job"]


def test_kernels_run_at_once_and_python_code_in_turns(monkeypatch):
    monkeypatch.setenv("KVSTORE_THREADS", "3")
    kernels, outside = SimpleNamespace(meet=threading.Barrier(3, timeout=60).wait), threading.Lock()

    def task(number):
        for _ in range(20):
            assert outside.acquire(blocking=False)
            np.ones(20_000).sum()  # gives up the GIL, but not the turn
            outside.release()
            yielding(kernels).meet()
        return number

    assert in_parallel([partial(task, number) for number in range(6)]) == list(range(6))
    assert yielding(kernels) is kernels


def test_a_kernel_may_call_another(monkeypatch):
    monkeypatch.setenv("KVSTORE_THREADS", "2")
    inner = SimpleNamespace(double=lambda number: 2 * number)
    outer = SimpleNamespace(inner_kernels=lambda: yielding(inner))

    def task():
        return yielding(outer).inner_kernels() is inner, yielding(inner) is inner, yielding(inner).double(3)

    assert in_parallel([task] * 4) == [(True, False, 6)] * 4


def test_an_error_is_raised_after_running_tasks_have_ended_and_no_other_begins(monkeypatch):
    monkeypatch.setenv("KVSTORE_THREADS", "2")
    failed, ended = threading.Event(), []

    def slow():
        ended.append(yielding(SimpleNamespace(wait=failed.wait)).wait(60))

    def fail():
        failed.set()
        raise ValueError("second")

    with pytest.raises(ValueError, match="second"):
        in_parallel([slow, fail, partial(ended.append, "third")])
    assert ended == [True]


@pytest.mark.parametrize(
    ("host", "usable", "runnable", "expected"),
    [(2, 2, 1, 2), (2, 2, 2, 1), (2, 2, 9, 1), (64, 64, 8, 4), (64, 2, 8, 2), (8, 8, 6, 3), (8, 0, 1, 1)],
)
def test_only_idle_cores_are_used(host, usable, runnable, expected):
    assert threads_for(host, usable, runnable) == expected


def test_an_idle_moment_of_a_busy_host_starts_no_thread():
    load, counts = HostLoad(), []
    for now, runnable in enumerate([3, 3, 1, 1, 3] + [1] * 20):
        load.add(runnable, now)
        counts.append(threads_for(2, 2, load.runnable))
    assert counts[:6] == [1] * 6
    assert counts[-1] == 2


@pytest.mark.parametrize("text", ["0", "many", "1.5"])
def test_a_wrong_count_is_refused(monkeypatch, text):
    monkeypatch.setenv("KVSTORE_THREADS", text)
    with pytest.raises(ConfigError, match=f"KVSTORE_THREADS='{text}'"):
        thread_count()


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", [False, True])
@pytest.mark.parametrize("compression", [{"type": "auto"}, {"type": "2bit", "pull": "eden"}])
def test_results_depend_neither_on_threads_nor_on_servers(make_job, monkeypatch, compression, optimizer):
    def train(store):
        rng, out = np.random.default_rng(store.rank), np.zeros((200, 500), np.float32)
        store.set_gradient_compression(compression)
        if optimizer:
            store.set_optimizer("sgd", learning_rate=0.1, momentum=0.9)
        store.init("w", out)
        return [store.pushpull("w", rng.standard_normal(out.shape, np.float32)).tobytes() for _ in range(3)]

    as_in_run_server = partial(ServerStateMachine, run=in_parallel)
    monkeypatch.setattr("tests.kvstore.conftest.ServerStateMachine", as_in_run_server)
    callers, work = set(), threads._work
    monkeypatch.setattr(threads, "_work", lambda *given: (callers.add(threading.current_thread()), work(*given)))
    monkeypatch.setenv("KVSTORE_THREADS", "1")
    expected = make_job(3, 1, chunk_elements=8192).parallel(train)
    assert not callers
    monkeypatch.setenv("KVSTORE_THREADS", "4")
    assert make_job(3, 2, chunk_elements=8192).parallel(train) == expected == [expected[0]] * 3
    # Whether a thread of the pool gets a task depends on the scheduler.
    owners = [thread for thread in callers if not thread.name.startswith("kvstore-kernels")]
    assert len(owners) >= 3 + 3 + 2, "workers encode and decode, and servers sum, in parallel"


@pytest.mark.slow
def test_local_steps_do_not_depend_on_threads(make_job, monkeypatch):
    """Their default codec decorrelates, which is a kernel that calls another."""

    def train(store):
        rng = np.random.default_rng(store.rank)
        weights = {name: np.zeros((64, 512), np.float32) for name in "abcd"}
        local = kvstore.LocalSteps(store, weights, sync_every=2)
        for _ in range(6):
            for array in weights.values():
                array += rng.standard_normal(array.shape, np.float32)
            weights = local.step(weights)
        return [array.tobytes() for array in local.finish(weights).values()]

    monkeypatch.setattr("tests.kvstore.conftest.ServerStateMachine", partial(ServerStateMachine, run=in_parallel))
    monkeypatch.setenv("KVSTORE_THREADS", "1")
    expected = make_job(2).parallel(train)
    monkeypatch.setenv("KVSTORE_THREADS", "4")
    assert make_job(2).parallel(train) == expected


def test_tasks_run_in_the_calling_thread_when_no_other_can_start(monkeypatch):
    monkeypatch.setenv("KVSTORE_THREADS", "2")
    pool = ThreadPoolExecutor()
    pool.shutdown()
    monkeypatch.setattr(threads, "_pool", lambda pid: pool)
    assert in_parallel([threading.get_ident] * 3) == [threading.get_ident()] * 3


def test_a_system_without_proc_uses_its_load_average(monkeypatch, tmp_path):
    monkeypatch.setattr(threads, "_LOAD_FILE", tmp_path / "absent")
    monkeypatch.setattr(os, "getloadavg", lambda: (2.5, 9.0, 9.0))
    assert threads._runnable() == 2.5


def test_blas_has_one_thread_until_the_last_user_leaves():
    pools = ThreadpoolController().select(user_api="blas")
    if not pools.lib_controllers:
        pytest.skip("the threads of this BLAS cannot be set")

    limit = threads._BlasLimit()
    with pools.limit(limits=2):
        before = pools.info()
        with limit:
            with limit:
                pass
            assert {pool["num_threads"] for pool in pools.info()} == {1}
        assert pools.info() == before
