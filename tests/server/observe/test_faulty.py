"""The launcher's log, the dashboard, `status` and `/metrics` name a worker that was left out of rounds."""

import json
import math

from kvstore.server.observe.history import JobHistory
from kvstore.server.observe.metrics import metrics_text
from kvstore.server.observe.progress import ProgressReporter
from kvstore.server.observe.view import view_of
from kvstore.server.status.ask import JobStatus
from kvstore.server.status.report import print_status, status_json
from kvstore.values.magnitude import LeftOut
from tests.server.observe.job import report, status, worker


def job(times, norm=2e6):
    return status(worker(0, report(1, 9)), worker(1, report(1, 9, left_out=LeftOut(times, 7, norm))))


def test_dashboard_status_and_metrics(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")
    history = JobHistory()
    history.add(job(1), 0.0)
    text = "worker 1 was left out of round 7: its pseudo-gradient (norm 2e+06) was far larger than the others'"
    assert view_of(history).alerts == [text]
    assert b'gradkv_left_out_rounds_total{worker="1"} 1.0' in metrics_text(history)
    print_status(JobStatus(job(1), {}), keys=False)
    assert f"warning: {text}" in capsys.readouterr().out
    shown = json.loads(status_json(JobStatus(job(1, math.nan), {})))["scheduler"]["processes"][1]["report"]
    assert shown["left_out"] == {"times": 1, "round": 7, "norm": None}


def test_the_launcher_warns_at_once_and_then_less_and_less_often():
    history, progress, warned = JobHistory(), ProgressReporter(), []
    for times in range(1, 10):
        history.add(job(times), 0.0)
        warned += [times for line in progress.lines(history) if line.startswith("warning: worker 1 was left out")]
    assert warned == [1, 2, 4, 8]


def test_vacant_ranks_are_neither_expected_nor_late():
    history = JobHistory()
    history.add(status(worker(0, report(1, 9)), worker(1, None, "vacant", age=99.0)), 0.0)
    view = view_of(history)
    assert (view.expected, len(view.workers), view.remarks) == (1, 1, [])
    assert b'gradkv_workers{state="late"} 0.0' in metrics_text(history)
