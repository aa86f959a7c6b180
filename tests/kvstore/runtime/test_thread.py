"""Threads that communicate do not interrupt those that compute."""

from __future__ import annotations

import os
import subprocess
import sys
import threading

import pytest

from kvstore.runtime.thread import avoid_preempting

pytestmark = pytest.mark.skipif(not hasattr(os, "SCHED_BATCH"), reason="only Linux has this class of threads")


@pytest.mark.usefixtures("default_scheduling")
def test_this_thread_and_those_it_starts_but_no_others() -> None:
    found: list[int] = []

    def look() -> None:
        found.append(os.sched_getscheduler(0))

    def communicate() -> None:
        avoid_preempting()
        look()
        started = threading.Thread(target=look)
        started.start()
        started.join()

    before = os.sched_getscheduler(0)
    thread = threading.Thread(target=communicate)
    thread.start()
    thread.join()
    assert found == [os.SCHED_BATCH, os.SCHED_BATCH]
    assert os.sched_getscheduler(0) == before


def test_a_class_that_was_chosen_stays() -> None:
    found: list[int] = []

    def communicate() -> None:
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
        avoid_preempting()
        found.append(os.sched_getscheduler(0))

    thread = threading.Thread(target=communicate)
    thread.start()
    thread.join()
    assert found == [os.SCHED_IDLE]


def test_a_system_without_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "sched_setscheduler")
    avoid_preempting()


SCRIPT = """
import os
from kvstore.runtime.thread import AtExit
one = AtExit(lambda failed: print("failed" if failed else "well", flush=True))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("end", "printed"),
    [
        ("", ["well"]),
        ("raise ValueError", ["failed"]),
        ("one.cancel()", []),
        ("if not os.fork(): raise SystemExit\nos.wait()", ["well"]),
    ],
    ids=["end", "exception", "cancelled", "fork"],
)
def test_the_end_of_the_process(end: str, printed: list[str]) -> None:
    done = subprocess.run([sys.executable, "-c", SCRIPT + end], capture_output=True, text=True, timeout=60, check=False)
    assert done.stdout.split() == printed, done.stderr
