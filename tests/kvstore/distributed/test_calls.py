"""Operations in the background, and errors that nobody waited for."""

from __future__ import annotations

import math
import signal
from collections.abc import Iterator, Sequence
from typing import Any, cast
from unittest.mock import Mock

import pytest

from kvstore.config import Config
from kvstore.distributed.calls import OperationRunner, start_uninterrupted
from kvstore.distributed.operation import Operation, Part, PushPart, Request
from kvstore.distributed.worker import WorkerThread
from kvstore.errors import KVStoreError, OperationTimeoutError, ServerError
from kvstore.network.messages import Beat, PushEntry
from kvstore.runtime.state_machine import SCHEDULER


class Recorder:
    """Stands for the worker thread: keeps what it is given."""

    extended_at = 0.0

    def __init__(self) -> None:
        self.taken: list[tuple[Operation, list[Part]]] = []

    def submit(self, operation: Operation, parts: Sequence[Part], may_linger: bool = False) -> None:
        self.taken.append((operation, list(parts)))

    def give_up(self, operation: Operation, error: KVStoreError) -> None:
        operation.fail(error)

    def close(self, leave: bool = True) -> None:
        pass


@pytest.fixture
def recorder() -> Recorder:
    return Recorder()


@pytest.fixture
def calls(recorder: Recorder, monkeypatch: pytest.MonkeyPatch) -> Iterator[OperationRunner]:
    made = OperationRunner(Config(timeout=0.1, queue_bytes=1024), cast(WorkerThread, recorder))
    monkeypatch.setattr("kvstore.distributed.calls.DEADLINE_GRACE_SECONDS", 0.1)
    yield made
    made.close()


def request() -> Request:
    return Request(SCHEDULER, Beat())


def test_an_operation_ends_its_handle(calls: OperationRunner) -> None:
    operation = calls.begin("pull", 2, finish=lambda: "done")
    handle = operation.handle
    operation.part_done()
    assert not handle.done()
    operation.part_done()
    assert handle.wait(0) == "done"


def test_errors_of_finishing_surface_where_the_caller_waits(calls: OperationRunner) -> None:
    def finish() -> None:
        raise ValueError("no such memory")

    operation = calls.begin("pull", 1, finish=finish)
    handle = operation.handle
    operation.part_done()
    with pytest.raises(ValueError, match="no such memory"):
        handle.wait(0)


def test_no_parts_are_done_at_once(calls: OperationRunner) -> None:
    assert calls.begin("push", 0).handle.done()


def test_deferred_errors_are_raised_once(calls: OperationRunner) -> None:
    operation = calls.begin("push", 1)
    handle = operation.handle
    calls.track_push(handle)
    calls.raise_deferred()
    operation.fail(ServerError("refused", key="w"))
    with pytest.raises(ServerError, match="refused"):
        calls.raise_deferred()
    calls.raise_deferred()


def test_flush_waits_for_all_and_raises_the_error(calls: OperationRunner) -> None:
    good = calls.begin("push", 1)
    first = good.handle
    bad = calls.begin("push", 1)
    second = bad.handle
    calls.track_push(first)
    calls.track_push(second)
    bad.fail(ServerError("lost"))
    with pytest.raises(OperationTimeoutError, match="push"):
        calls.flush()  # the other one does not end: that must not look like success
    good.part_done()
    with pytest.raises(ServerError, match="lost"):
        calls.flush()
    calls.flush()


def test_flush_waits_for_asynchronous_pushes_but_leaves_their_errors_to_their_handles(calls: OperationRunner) -> None:
    operation = calls.begin("push_async", 1)
    handle = operation.handle
    calls.track_push(handle, deferred=False)
    with pytest.raises(OperationTimeoutError):
        calls.flush()
    operation.fail(ServerError("refused"))
    calls.flush()
    with pytest.raises(ServerError):
        handle.wait(0)


def test_errors_that_nobody_has_seen_are_logged_at_exit(
    calls: OperationRunner, caplog: pytest.LogCaptureFixture
) -> None:
    """The last pushes failed, and the program ended as if all had gone well."""
    for text in ("disk full", "refused"):
        operation = calls.begin(f"push of {text}", 1)
        handle = operation.handle
        calls.track_push(handle)
        operation.fail(ServerError(text))
    calls._close_at_exit(failed=False)
    assert [record.levelname for record in caplog.records] == ["ERROR"]
    assert "disk full" in caplog.text


def test_failed_pushes_do_not_pile_up(calls: OperationRunner) -> None:
    for _ in range(100):
        operation = calls.begin("push", 1)
        handle = operation.handle
        calls.track_push(handle)
        operation.fail(ServerError("refused"))
    assert len(calls._background) <= 20


def test_unacknowledged_bytes_are_bounded(calls: OperationRunner, recorder: Recorder) -> None:
    part: Any = PushPart(0, PushEntry("w", 0, 1, "none"), b"x" * 1000)
    first = calls.begin("push", 1)
    assert calls.feed(first, [[part]], holds_lock=True, may_linger=False) is None
    calls.check_room()  # 24 bytes are free
    second = calls.begin("push", 3)
    late = calls.feed(second, [[part], [part, part]], holds_lock=True, may_linger=False)
    assert isinstance(late, OperationTimeoutError) and "KVSTORE_QUEUE_BYTES" in late.text
    assert [operation for operation, batch in recorder.taken for _ in batch] == [first, second, second, second], (
        "a call that has begun is delivered whole"
    )
    with pytest.raises(OperationTimeoutError, match="4000 bytes"):
        calls.check_room()
    for _ in range(4):
        first.on_acknowledged(1000)
    calls.check_room()


def test_run_raises_what_the_operation_ended_with(calls: OperationRunner, recorder: Recorder) -> None:
    class Failing(Recorder):
        def submit(self, operation: Operation, parts: Sequence[Part], may_linger: bool = False) -> None:
            operation.fail(KVStoreError("no"))

    failing = OperationRunner(Config(), cast(WorkerThread, Failing()))
    with pytest.raises(KVStoreError, match="no"):
        failing.run("barrier", [request()])
    failing.close()


def test_flush_outlasts_the_timeout_while_the_job_makes_progress(calls, recorder, monkeypatch):
    operation, recorder.extended_at = calls.begin("push", 1), math.inf

    def timeouts():
        yield from (False, False)
        operation.fail(ServerError("refused at last"))
        yield True

    monkeypatch.setattr(operation.handle, "join", Mock(side_effect=timeouts()))
    calls.track_push(operation.handle)
    with pytest.raises(ServerError, match="refused at last"):
        calls.flush()


def test_a_call_is_given_up_if_ctrl_c_keeps_its_handle_from_the_caller():
    handle = Mock()

    def start():
        signal.raise_signal(signal.SIGINT)
        return handle

    with pytest.raises(KeyboardInterrupt):
        start_uninterrupted(start)
    handle.give_up.assert_called_once()
