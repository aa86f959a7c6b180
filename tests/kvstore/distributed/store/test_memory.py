"""Whose memory it is: arrays that were pushed or pulled into are the caller's again after every way a call can end."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from kvstore.compression.encoder import KeyEncoder
from kvstore.distributed.calls import OperationRunner
from kvstore.errors import OperationTimeoutError
from kvstore.runtime.handle import Handle

pytestmark = pytest.mark.slow

MakeJob = Callable[..., Any]
SIZE = 1_500_000
ONES = np.ones(SIZE, np.float32)


@pytest.fixture
def job(make_job: MakeJob) -> Any:
    """Two workers, one server, key 'w' of six chunks, which leave without a copy."""
    job = make_job(2, 1)
    job.parallel(lambda store: store.init("w", np.zeros(SIZE, np.float32)))
    return job


def interrupted_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ctrl-C in the next wait for a handle."""
    join = Handle.join

    def interrupt(self: Handle, timeout: float | None = None) -> bool:
        monkeypatch.setattr(Handle, "join", join)
        raise KeyboardInterrupt

    monkeypatch.setattr(Handle, "join", interrupt)


def test_after_ctrl_c_the_arrays_are_the_callers_again(job: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """What was written to a gradient after an interrupt was sent; values arrived in `out` while it was in use."""
    first, second = job.stores
    gradient, out = ONES.copy(), np.zeros(SIZE, np.float32)
    interrupted_once(monkeypatch)
    with pytest.raises(KeyboardInterrupt):
        first.pushpull("w", gradient, out=out)
    gradient[:], out[:] = 7, 5
    assert (second.pushpull("w", ONES) == 2).all(), "the interrupted push is delivered as it was"
    assert (first.pull("w") == 2).all()
    assert (out == 5).all()
    job.parallel(lambda store: store.pushpull("w", ONES))


@pytest.mark.parametrize("place", ["prepared", "handed over"])
def test_ctrl_c_anywhere_in_a_call(job: Any, monkeypatch: pytest.MonkeyPatch, place: str) -> None:
    """Before anything was encoded it left this rank a round behind; after the hand-over nobody took the memory back."""
    first, second = job.stores
    owner, name = {"prepared": (KeyEncoder, "prepare"), "handed over": (OperationRunner, "track_push")}[place]
    original, calls = getattr(owner, name), []

    def interrupted(*args: Any, **kwargs: Any) -> Any:
        calls.append(name)
        if len(calls) == 1:
            signal.raise_signal(signal.SIGINT)
        return original(*args, **kwargs)

    monkeypatch.setattr(owner, name, interrupted)
    gradient, out = ONES.copy(), np.zeros(SIZE, np.float32)
    with pytest.raises(KeyboardInterrupt):
        first.pushpull("w", gradient, out=out)
    gradient[:], out[:] = 7, 5
    assert (second.pushpull("w", ONES) == 2).all()
    assert (out == 5).all()
    for values in job.parallel(lambda store: store.pushpull("w", ONES * (3 + store.rank))):
        assert (values == 7).all(), "the ranks are in step"


def test_after_ctrl_c_in_an_asynchronous_call_too(job: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = job.stores
    gradient = ONES.copy()
    handle = first.pushpull_async("w", gradient, out=np.zeros(SIZE, np.float32))
    interrupted_once(monkeypatch)
    with pytest.raises(KeyboardInterrupt):
        handle.wait()
    gradient[:] = 7
    assert (second.pushpull("w", ONES) == 2).all()
    assert handle.done() and not handle.succeeded()


@pytest.mark.real_clock
def test_a_push_that_finds_no_room_leaves_nothing_behind_in_its_callers_memory(make_job: MakeJob) -> None:
    """The caller ended its operation itself, while the other thread still took up parts of it."""
    job = make_job(1, 1, timeout=1.0, queue_bytes=2 << 20)
    (store,) = job.stores
    store.init("w", np.zeros(SIZE, np.float32))
    store._calls._budget.add(2 << 20)  # as if servers took nothing
    give = store._calls._budget.give
    gradient = ONES.copy()
    store._calls._budget.give = lambda size: None
    store._calls.check_room = lambda: None
    with pytest.raises(OperationTimeoutError, match="KVSTORE_QUEUE_BYTES"):
        store.pushpull("w", gradient)
    gradient[:] = 7
    store._calls._budget.give = give
    assert (store.pull("w") == 1).all()


def test_values_are_pulled_while_a_push_waits_for_room(make_job: MakeJob) -> None:
    """A pull of another thread waited for as long as the push."""
    (store,) = make_job(1, 1).stores
    store.init("w", ONES)
    budget, waits = store._calls._budget, threading.Event()
    budget.add(store._config.queue_bytes)
    wait_for_room = budget.wait_for_room

    def wait(*arguments: Any) -> None:
        waits.set()
        wait_for_room(*arguments)

    budget.wait_for_room = wait
    pushing = threading.Thread(target=store.push, args=("w", ONES * 3))
    pushing.start()
    assert waits.wait(20)
    assert (store.pull("w") == 1).all()
    assert pushing.is_alive()
    budget.give(store._config.queue_bytes)
    pushing.join(20)
    assert (store.pull("w") == 3).all()
