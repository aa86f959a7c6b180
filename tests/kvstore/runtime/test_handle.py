"""Handles of asynchronous calls."""

import signal

import pytest

from kvstore.errors import KeyNotInitializedError, OperationTimeoutError
from kvstore.runtime.handle import Handle, done_at_once
from kvstore.runtime.interrupts import defer_interrupts


def test_a_pending_handle_times_out_and_may_be_waited_for_again() -> None:
    handle = Handle("pull of 'w'")
    assert not handle.done()
    with pytest.raises(OperationTimeoutError, match="pull of 'w'"):
        handle.wait(0.001)
    handle.resolve(7)
    assert handle.done()
    assert handle.wait() == handle.wait(0.0) == 7


def test_a_failed_handle_raises_in_wait_only() -> None:
    handle = Handle("push of 'w'")
    handle.fail(KeyNotInitializedError("no key 'w'", key="w"))
    assert handle.done()
    assert "failed" in repr(handle)
    for _ in range(2):
        with pytest.raises(KeyNotInitializedError):
            handle.wait()


def test_done_at_once_keeps_result_or_error() -> None:
    assert done_at_once("sum", lambda: 3).wait(0.0) == 3
    failed = done_at_once("division", lambda: 1 // 0)
    assert failed.done()
    with pytest.raises(ZeroDivisionError):
        failed.wait()


def test_callbacks_run_once_whether_they_come_before_or_after_the_end() -> None:
    calls: list[tuple[str, object]] = []
    handle = Handle("pull of 'w'")
    handle.add_done_callback(lambda finished: calls.append(("before", finished.wait(0))))
    assert calls == []
    handle.resolve(7)
    assert calls == [("before", 7)]
    handle.add_done_callback(lambda finished: calls.append(("after", finished.wait(0))))
    assert calls == [("before", 7), ("after", 7)]
    failed = Handle("push of 'w'")
    failed.add_done_callback(lambda finished: calls.append(("failed", finished.succeeded())))
    failed.fail(KeyNotInitializedError("no key 'w'", key="w"))
    assert calls[2:] == [("failed", False)]


def test_a_callback_that_fails_keeps_nobody_waiting(caplog: pytest.LogCaptureFixture) -> None:
    calls: list[object] = []
    handle = Handle("pull of 'w'")
    handle.add_done_callback(lambda finished: calls.remove(finished))
    handle.add_done_callback(calls.append)
    handle.resolve(7)
    assert calls == [handle]
    assert "ValueError" in caplog.text


def test_ctrl_c_is_kept_while_a_call_that_has_ended_is_looked_at() -> None:
    """Else it ended a push between its departure and the note that it had left."""
    handle, results = Handle("push"), []
    handle.resolve(1)
    with pytest.raises(KeyboardInterrupt), defer_interrupts():
        signal.raise_signal(signal.SIGINT)
        results.append(handle.wait())
    assert results == [1]


def test_an_error_that_cannot_be_copied_keeps_its_type_and_attributes():
    class DeviceError(Exception):
        def __init__(self, *, device):
            super().__init__(f"device {device} has failed")
            self.device = device

    handle = Handle("push")
    handle.fail(DeviceError(device=3))
    with pytest.raises(DeviceError, match="device 3 has failed") as caught:
        handle.wait()
    assert caught.value.device == 3
