"""A job on the terminal: a line every so often, and `kvstore-server status --watch`, within 80 columns."""

from __future__ import annotations

import io
from unittest import mock

import pytest
from click.testing import CliRunner
from rich.console import Console

from kvstore.config import Config
from kvstore.errors import KVStoreError, OperationTimeoutError
from kvstore.network.messages import Status
from kvstore.server.cli import cli
from kvstore.server.observe import terminal
from kvstore.server.observe.history import JobHistory
from kvstore.server.observe.progress import FIRST_PAUSE_SECONDS, ProgressReporter, progress
from kvstore.server.observe.terminal import screen, spark, watch
from kvstore.server.observe.view import view_of
from tests.server.observe.job import diverged, history, report, status, worker

CONFIG = Config(root_uri="127.0.0.1", root_port=1)


def test_a_line_says_how_a_job_goes() -> None:
    assert progress(view_of(history())) == "round 120, 120/min, 10 % communication, loss 0.01639"
    assert "10 % communication, 33 % waiting, loss" in progress(view_of(history(slow=True)))
    assert progress(view_of(JobHistory())) == "round 0"


def test_lines_come_less_and_less_often_and_name_a_worker_once() -> None:
    said, job = ProgressReporter(), JobHistory()
    at = {}
    for second in range(100):
        for_it = [worker(rank, report(second, 2 * second, second * (0.1 if rank else 0.6))) for rank in range(3)]
        job.add(status(*for_it, worker(3, report(second, 0), "lost", 9.0)), second)
        if lines := said.lines(job):
            at[second] = [line.partition(":")[0] for line in lines[1:]]
    assert at == {1 + FIRST_PAUSE_SECONDS: ["worker 3"], 1 + 3 * FIRST_PAUSE_SECONDS: []}


def shown(job: JobHistory, width: int = 80) -> str:
    console = Console(file=io.StringIO(), width=width)
    console.print(screen(view_of(job)))
    text = console.file.getvalue()  # type: ignore[attr-defined]
    assert max(map(len, text.splitlines())) <= 80
    return str(text)


def test_what_a_watched_job_looks_like() -> None:
    text = shown(history(slow=True), width=200)
    assert "Worker 1: straggler; the others wait 50 % of their time for it" in text
    assert "1.08 GB transferred, compression ratio 10.7 x" in text
    row = next(line for line in text.splitlines() if line.startswith("0 "))
    assert row.split() == ["0", "active", "120", "40", "%", "0", "%", "10", "%", "50", "%", "2.00", "MB"]


def test_a_nan_is_announced_at_once_and_only_once() -> None:
    said, job = ProgressReporter(), diverged()
    assert (said.lines(job), said.lines(job)) == (["warning: loss is NaN or infinite on worker 1"], [])
    assert "Warning: loss is NaN or infinite on worker 1" in shown(job)


def test_a_large_job_fits_too() -> None:
    job = JobHistory()
    for second in (0, 1, 2):
        job.add(status(*(worker(rank, report(second, 10**9 * second)) for rank in range(1000))), second)
    assert "and 984 more workers" in shown(job)


def test_spark() -> None:
    assert spark(history().curves["loss"].points[:4]) == "█▃▁▁"
    assert spark([]) == ""


def test_watch_ends_with_the_job(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = iter([status(worker(0, report(second, second))) for second in (1, 2)])

    def ask(endpoint: str, timeout: float, *, config: Config) -> Status:
        if (answer := next(answers, None)) is None:
            raise OperationTimeoutError(f"no answer from {endpoint}")
        return answer

    monkeypatch.setattr(terminal, "ask_status", ask)
    monkeypatch.setattr(terminal, "EVERY", 0.0)
    console = Console(file=io.StringIO(), width=80)
    monkeypatch.setattr(terminal, "console", lambda: console)
    assert watch(CONFIG, 1.0) == 0
    lines = console.file.getvalue().splitlines()  # type: ignore[attr-defined]
    assert [line[:7] for line in lines] == ["round 1", "round 2", "The job"]
    with pytest.raises(KVStoreError, match=r"no answer from tcp://127\.0\.0\.1:1"):
        watch(CONFIG, 1.0)


def test_a_nan_on_many_workers_gives_their_number():
    job, nan = JobHistory(), report(1, 1, logged={"loss": float("nan")}, non_finite={"loss": 1})
    job.add(status(*(worker(rank, nan) for rank in range(5))), 0.0)
    assert "loss is NaN or infinite on 5 workers" in shown(job)


def test_the_command_draws_the_screen_on_a_terminal_until_ctrl_c(monkeypatch):
    screen_text, answers = io.StringIO(), [status(worker(0, report(1, 1))), KeyboardInterrupt]
    monkeypatch.setattr(terminal, "console", lambda: Console(file=screen_text, width=80, force_terminal=True))
    monkeypatch.setattr(terminal, "ask_status", mock.Mock(side_effect=answers))
    monkeypatch.setattr(terminal, "EVERY", 0.0)
    command = ["status", "--watch", "--root-uri", "127.0.0.1", "--root-port", "1"]
    assert "cannot be combined" in CliRunner().invoke(cli, [*command, "--json"]).stderr
    assert CliRunner().invoke(cli, command).exit_code == 0
    assert "Job job, 1 worker" in screen_text.getvalue()
