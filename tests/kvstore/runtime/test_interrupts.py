"""Ctrl-C waits for the end of a block, except in a wait."""

from __future__ import annotations

import signal
import threading

import pytest

from kvstore.runtime.interrupts import defer_interrupts, interruptible, postpone


def ctrl_c() -> None:
    signal.raise_signal(signal.SIGINT)


def test_it_is_raised_at_the_end_of_the_outermost_block() -> None:
    done = []
    before = signal.getsignal(signal.SIGINT)
    with pytest.raises(KeyboardInterrupt), defer_interrupts():
        with defer_interrupts():
            ctrl_c()
            done.append("inner")
        done.append("outer")
    assert done == ["inner", "outer"]
    assert signal.getsignal(signal.SIGINT) is before


@pytest.mark.parametrize("early", [True, False])
def test_it_ends_a_wait(early: bool) -> None:
    done = []
    with defer_interrupts():
        if early:
            ctrl_c()
        with pytest.raises(KeyboardInterrupt), interruptible():
            ctrl_c()
            done.append("waited")
        done.append("went on")
    assert done == ["went on"]


def test_what_ended_a_wait_may_be_raised_at_the_end_after_all() -> None:
    done = []
    with pytest.raises(KeyboardInterrupt), defer_interrupts():
        for _ in range(2):
            try:
                with interruptible():
                    ctrl_c()
            except KeyboardInterrupt as error:
                postpone(error)
        done.append("went on")
    assert done == ["went on"]
    with pytest.raises(ZeroDivisionError):
        postpone(ZeroDivisionError())


def test_other_handlers_and_other_threads() -> None:
    """A handler that raises nothing runs at once; other threads get no signal."""
    seen: list[int] = []
    before = signal.signal(signal.SIGINT, lambda number, frame: seen.append(number))
    try:
        with defer_interrupts():
            ctrl_c()
            assert seen == [signal.SIGINT]
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        with defer_interrupts(), interruptible():
            ctrl_c()
    finally:
        signal.signal(signal.SIGINT, before)

    def elsewhere() -> None:
        with defer_interrupts(), interruptible():
            seen.append(0)

    thread = threading.Thread(target=elsewhere)
    thread.start()
    thread.join()
    assert seen == [signal.SIGINT, 0]
