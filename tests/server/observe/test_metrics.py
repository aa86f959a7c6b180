"""Prometheus' text format of a job's numbers, and where it is served."""

from __future__ import annotations

import json
import math
import re
import urllib.error
import urllib.request
from pathlib import Path

import pytest
from msgspec import structs
from prometheus_client.parser import text_string_to_metric_families

from kvstore import __version__
from kvstore.network.messages import Status
from kvstore.network.report import Report
from kvstore.server.observe.history import JobHistory
from kvstore.server.observe.metrics import metrics_text
from kvstore.server.observe.web import DashboardAddress, Observer
from kvstore.shared_types import Role
from tests.server.observe.job import diverged, history, report, status, worker

NO_PROXY = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def read(text: bytes) -> dict[tuple[str, ...], float]:
    """Values by the name of the metric and the values of its labels."""
    families = text_string_to_metric_families(text.decode())
    return {
        (s.name, *(value for _, value in sorted(s.labels.items()))): s.value
        for family in families
        for s in family.samples
    }


def test_metrics_of_a_job() -> None:
    values = read(metrics_text(history()))
    expected = {
        ("gradkv_build_info", __version__): 1, ("gradkv_rounds_total",): 120, ("gradkv_round_contributors",): 3,
        ("gradkv_round_seconds_bucket", "0.3"): 0, ("gradkv_round_seconds_bucket", "1.0"): 118,
        ("gradkv_round_seconds_count",): 118, ("gradkv_round_seconds_sum",): 59,
        ("gradkv_push_bytes_total", "eden", "2"): 120e6, ("gradkv_pull_bytes_total", "2"): 240e6,
        ("gradkv_raw_bytes_total", "push"): 3 * 120 * 16e6, ("gradkv_wait_seconds_total", "0"): 6,
        ("gradkv_compute_ratio", "0"): 0.9, ("gradkv_workers", "live"): 3, ("gradkv_workers", "dead"): 0,
        ("gradkv_residual_ratio", "layer"): 1.25, ("gradkv_logged", "loss", "2"): 1 / 61,
        ("gradkv_time_ratio", "network", "0"): 0.1, ("gradkv_logged_non_finite_total", "loss", "2"): 0,
    }  # fmt: skip
    assert {name: pytest.approx(values[name]) for name in expected} == expected


def test_logged_values_keep_their_names_and_last_until_the_next() -> None:
    name = 'train/größe "a"\\b\n# c'
    values = read(metrics_text(diverged(name)))
    assert math.isnan(values["gradkv_logged", name, "1"]) and values["gradkv_logged_non_finite_total", name, "1"] == 1
    assert values["gradkv_logged", "loss", "0"] == 1 / 61


def test_the_manual_lists_all_that_is_served_without_the_token() -> None:
    manual = (Path(__file__).resolve().parents[3] / "docs" / "how_to" / "monitoring.md").read_text()
    listed = {name: set(re.findall(r"\w+", labels)) for name, labels in re.findall(r"`(gradkv_\w+)(.*?)`", manual)}
    served = {
        family.name + "_total" * (family.type == "counter"): set(family.samples[0].labels) - {"le"}
        for family in text_string_to_metric_families(metrics_text(history()).decode())
    }
    assert served == listed


def test_metrics_before_anybody_has_joined() -> None:
    assert read(metrics_text(JobHistory()))["gradkv_rounds_total",] == 0


def test_the_board_for_grafana_shows_what_there_is() -> None:
    """Every metric and every label that it names is among those of a job."""
    samples = [
        sample
        for family in text_string_to_metric_families(metrics_text(history()).decode())
        for sample in family.samples
    ]
    labels = {sample.name: set(sample.labels) for sample in samples}
    board = json.loads((Path(__file__).resolve().parents[3] / "deploy" / "grafana.json").read_text())
    targets = [target for panel in board["panels"] for target in panel["targets"]]
    assert len(targets) == 11
    for target in targets:
        (metric,) = re.findall(r"gradkv_\w+", target["expr"])
        assert set(re.findall(r"{{(\w+)}}", target["legendFormat"])) <= labels[metric]


def five_rounds(sequence: int, now: float) -> Status:
    """Of one worker."""
    return status(worker(0, report(1.0, 5)))


def test_metrics_are_served_while_the_scheduler_goes_on() -> None:
    with DashboardAddress.at(0) as address:
        url = address.url.replace("/?", "/metrics?")
        observer = Observer(address)
        try:
            observer.start()
            observer.look(five_rounds)
            while read(NO_PROXY.open(url, timeout=30).read())["gradkv_rounds_total",] != 5:
                pass
            with pytest.raises(urllib.error.HTTPError, match="403") as refused:
                NO_PROXY.open(url.partition("?")[0], timeout=30)
            refused.value.close()
        finally:
            observer.close()


def test_workers_are_counted_by_state_and_pushes_by_staleness():
    job, server = JobHistory(), structs.replace(worker(0, Report(staleness=[(1, 5), (3, 2)])), role=Role.SERVER)
    job.add(status(worker(0, None, "lost"), worker(1, None, "joining"), worker(2, None, "joining"), server), 0.0)
    values = read(metrics_text(job))
    assert [values["gradkv_workers", state] for state in ("live", "dead", "joining")] == [0, 1, 2]
    assert [values["gradkv_staleness_rounds_bucket", bound] for bound in ("0.0", "1.0", "2.0", "4.0")] == [0, 5, 5, 7]
    assert values["gradkv_staleness_rounds_sum",] == 11
