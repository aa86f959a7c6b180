"""Exports a job's metrics in Prometheus' text format. They are computed only when they are requested."""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import accumulate
from types import SimpleNamespace
from typing import Any

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

from kvstore import __version__
from kvstore.network.report import Report
from kvstore.server.observe.history import BUCKETS, GONE_STATES, SILENT, JobHistory

STALE = (0, 1, 2, 4, 8, 16, 32, 64, 128, 256, 512)
"""The upper bounds of the buckets in the histogram of asynchronous pushes' staleness, in updates."""
ACTIVITIES = ("computing", "encoding", "network", "waiting")
"""The labels of the fields of `TimeShares`."""


def metrics_text(history: JobHistory) -> bytes:
    """Return all of the job's metrics in Prometheus' text format, as the body of the response to `/metrics`."""
    release = _gauge("gradkv_build_info", "Version of gradkv", "version", {__version__: 1})
    metrics = [release, *_of_rounds(history), *_of_workers(history), *_of_compression(history.reports)]
    metrics += _of_script(history)

    # `generate_latest` needs only an object with a `collect` method.
    registry: Any = SimpleNamespace(collect=lambda: metrics)
    return bytes(generate_latest(registry))


def _of_rounds(history: JobHistory) -> Iterator[Metric]:
    """Yield the metrics about rounds: their count, durations and contributors, and the staleness of pushes."""
    yield CounterMetricFamily("gradkv_rounds", "Rounds started", history.round)
    help_text = "Time between consecutive rounds"
    yield _histogram("gradkv_round_seconds", help_text, BUCKETS, history.round_times, history.round_seconds)
    help_text = "Workers that pushed in a recent round"
    yield GaugeMetricFamily("gradkv_round_contributors", help_text, history.contributors)

    # The servers report the staleness of asynchronous pushes as pairs of an age and a count.
    counts = [0] * (len(STALE) + 1)
    total = 0
    for process in history.status.processes:
        for age, pushes in process.report.staleness if process.report else ():
            counts[bisect_left(STALE, age)] += pushes
            total += age * pushes
    yield _histogram("gradkv_staleness_rounds", "Staleness of asynchronous pushes, in updates", STALE, counts, total)


def _of_workers(history: JobHistory) -> Iterator[Metric]:
    """Yield the metrics about workers: counts by state, and each one's faulty rounds, waiting and time shares."""
    states = {"live": 0, "joining": 0, "late": 0, "dead": 0}
    for worker in history.workers:
        if worker.state == "lost":
            states["dead"] += 1
        elif worker.state == "joining":
            states["joining"] += 1
        elif worker.state not in GONE_STATES:
            states["late" if worker.age > SILENT else "live"] += 1
    yield _gauge("gradkv_workers", "Workers by state", "state", states)

    faulty = {rank: report.left_out.times if report.left_out else 0 for rank, report in history.reports.items()}
    yield _counter("gradkv_left_out_rounds", "Rounds that left a worker out as faulty", "worker", faulty)
    waited = {rank: report.wait_seconds for rank, report in history.reports.items()}
    yield _counter("gradkv_wait_seconds", "Time that the training script was blocked", "worker", waited)
    busy = {rank: 1 - min(waited[rank] / max(report.seconds, 1e-9), 1) for rank, report in history.reports.items()}
    yield _gauge("gradkv_compute_ratio", "Fraction of time not blocked, since the worker joined", "worker", busy)

    # `history.moved` has monotonic times, which are converted to Unix time.
    round_starts = {rank: time.time() - time.monotonic() + moved for rank, moved in sorted(history.moved.items())}
    yield _gauge(
        "gradkv_last_contribution_timestamp_seconds", "Start of a worker's latest round", "worker", round_starts
    )

    shares = GaugeMetricFamily("gradkv_time_ratio", "Recent time shares", labels=["worker", "activity"])
    for rank, spent in history.spent().items():
        for activity, share in zip(ACTIVITIES, spent, strict=True):
            shares.add_metric([str(rank), activity], share)
    yield shares


def _of_script(history: JobHistory) -> Iterator[Metric]:
    """Yield the metrics about values passed to `kv.log`: the latest ones, and the counts of non-finite ones.

    The logged names are label values, so any text is safe in them.
    """
    labels = ["worker", "name"]
    logged = GaugeMetricFamily("gradkv_logged", "Values passed to kv.log, averaged over a heartbeat", labels=labels)
    non_finite = CounterMetricFamily("gradkv_logged_non_finite", "NaN or infinite values logged", labels=labels)
    for rank, report in history.reports.items():
        for name, value in history.logged[rank].items():
            logged.add_metric([str(rank), name], value)
        for name in {**history.logged[rank], **report.non_finite}:
            non_finite.add_metric([str(rank), name], report.non_finite.get(name, 0))
    yield from (logged, non_finite)


def _of_compression(reports: Mapping[int, Report]) -> Iterator[Metric]:
    """Yield the metrics about traffic: bytes pushed and pulled, their uncompressed size, and residual ratios."""
    pushed = CounterMetricFamily("gradkv_push_bytes", "Gradient bytes sent", labels=["worker", "codec"])
    for rank, report in reports.items():
        for codec, count in report.sent.items():
            pushed.add_metric([str(rank), codec], count)
    yield pushed

    pulled = {rank: report.pulled_bytes for rank, report in reports.items()}
    yield _counter("gradkv_pull_bytes", "Value bytes received", "worker", pulled)
    raw = {
        "push": sum(report.raw_bytes for report in reports.values()),
        "pull": sum(report.raw_pulled_bytes for report in reports.values()),
    }
    yield _counter("gradkv_raw_bytes", "Uncompressed size of the traffic", "direction", raw)

    unsent = {group.name: group.unsent for report in reports.values() for group in report.groups}
    yield _gauge("gradkv_residual_ratio", "Residual norm divided by gradient norm", "key_group", unsent)


def _labelled(family: Any, name: str, text: str, label: str, values: Mapping[Any, float]) -> Any:
    """Return a metric of class `family` with one label, and a sample for each item of `values`.

    The keys of `values` are the label's values, and `text` is the metric's help.
    """
    metric = family(name, text, labels=[label])
    for label_value, value in values.items():
        metric.add_metric([str(label_value)], value)
    return metric


_gauge = partial(_labelled, GaugeMetricFamily)
_counter = partial(_labelled, CounterMetricFamily)


def _histogram(name: str, text: str, bounds: Sequence[float], counts: Sequence[int], total: float) -> Metric:
    """Return a Prometheus histogram with the upper `bounds` and the sum `total`.

    `counts` is not cumulative. It has one item for each bound, and a last one for all larger values.
    """
    names = [*(str(float(bound)) for bound in bounds), "+Inf"]
    return HistogramMetricFamily(name, text, list(zip(names, accumulate(counts), strict=True)), total)
