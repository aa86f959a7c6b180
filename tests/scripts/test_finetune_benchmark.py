"""The fine-tuning benchmark: its stopping rule, its report, and what it does with saved results and failed workers."""

import os
import subprocess
import sys
from contextlib import nullcontext
from types import SimpleNamespace

import click
import msgspec
import pytest
from click.testing import CliRunner

from scripts.bench.finetune.__main__ import main, measure, results_to_extend
from scripts.bench.finetune.driver import Trial, ask, finished
from scripts.bench.finetune.results import Point, Results, Run, Settings, load, save, summary, table
from scripts.bench.network import Link, Network, hosts, made
from tests.scripts.test_network import needs_root

SETTINGS = Settings("a/model", "0" * 64, workers=2, rate=100, steps=10, batch=2, lr=1e-4, held_out=8, seed=0)


def curve(pace, *losses):
    """Start-up takes a second; then a point every 5 steps and `pace` seconds."""
    return [Point(5 * i, 1 + pace * i, 2e6 * i, loss) for i, loss in enumerate(losses)]


def results():
    runs = {
        "local": Run("late", curve(2, 5.0, 4.5, 4.03, 3.9), 900_000_000, 200_000_000),
        "ddp": Run("DDP", curve(20, 5.0, 4.4, 4.0), 1_000_000_000, None),
        "fp16": Run("nan", curve(10, 5.0, 4.5, None), 800_000_000, None),
    }
    return Results(SETTINGS, runs)


def test_the_table_has_times_to_the_target_and_figures_at_equal_steps():
    found = results()
    found.runs["single"] = Run("small", curve(4, 5.0, 4.6, 4.3, 4.2, 3.9), 700_000_000, None)
    found.runs["global"] = Run("large", curve(7, 5.0, 4.4, 3.9), 700_000_000, None, timed_steps=5)
    lines = table(found).splitlines()
    assert lines[0] == "a/model, 2 workers, links of 100 Mbit/s, 0 ms, 0 % loss. Held-out loss before training: 5.000."
    assert lines[4:] == [
        "| large | 14 s † | 9 | 1.00 | 13 s † | 1.0 s | 15 s † | 3.900 | 4 | 700 |  |",
        "| small | 15.7 s | 18 | 0.87 | 15.1 s | 1.0 s | 9.0 s | 4.300 | 4 | 700 |  |",
        "| DDP | 41.0 s | 10 | 0.33 | 39.0 s | 1.0 s | 41.0 s | 4.000 | 4 | 1,000 |  |",
        "| nan | not in 21.0 s (10 steps) |  |  | not in 21.0 s (10 steps) | 1.0 s | 21.0 s | diverged | 4 | 800 |  |",
        "| late | 7.0 s | 15 | 1.94 | 5.0 s | 1.0 s | 5.0 s | 4.030 | 4 | 900 | 200 |",  # never between two rounds
        "",
        "† Extrapolated from 5 steps (large).",
    ]


def test_the_summary_has_the_median_speed_up_and_counts_a_missed_target_as_none():
    seeds = []
    for pace, last_loss in [(2, 3.9), (1, 3.9), (1, 4.01)]:
        seeds.append(results())
        seeds[-1].runs["single"] = Run("small", curve(13, 5.0, 4.0, 3.9), 1, None)
        seeds[-1].runs["local"] = Run("late", curve(pace, 5.0, 4.5, 4.03, last_loss), 1, None)
    assert summary(seeds).splitlines()[-1] == "| late | 7.0 s, 4.0 s, not in 4.0 s (15 steps) | 2.00 |"


def test_a_system_is_evaluated_at_its_interval(monkeypatch, tmp_path):
    points = [Point(0, 0, 0, 5.0)]
    job = SimpleNamespace(curve=points, train=lambda step: points.append(Point(step, 0, 0, 5.0)), run=lambda: None)
    monkeypatch.setattr(Trial, "_started", lambda *_, **__: nullcontext(job))
    Trial("hook", msgspec.structs.replace(SETTINGS, steps=20), {}, tmp_path).train(Link(), 10, None)
    assert [point.step for point in points[1:]] == [10, 20]


@pytest.mark.slow
def test_the_clock_stops_only_when_no_round_is_in_flight():
    pytest.importorskip("transformers")
    from scripts.bench.finetune.worker import LocalSteps, Worker, torch

    local = LocalSteps(torch.nn.Linear(2, 2), 10, "device", optimizer=(), delay=3)
    worker, stops = SimpleNamespace(_paused_at=None, _train_step=lambda: None), []
    for _ in range(2):
        Worker._train_round(worker, local)
        stops.append(local.steps)
    assert stops == [13, 23]


def test_extrapolation_begins_only_after_the_timed_steps(monkeypatch, tmp_path):
    timed = Run("slow", [Point(0, 0, 0, None)], 1, None)
    job = SimpleNamespace(curve=timed.curve, run=lambda: timed)
    job.train = lambda step: timed.curve.append(Point(step, 100 * step, 0, None))
    monkeypatch.setattr(Trial, "_started", lambda *_, **__: nullcontext(job))
    losses = Run("slow", curve(1, 5.0, 4.5, 4.0), 1, None)
    assert Trial("ddp", SETTINGS, {}, tmp_path).time(losses, 3, time_limit=1).timed_steps == 3


def test_extrapolation_leaves_out_the_first_step_and_keeps_what_was_timed():
    losses = Run("DDP", curve(0.1, 5.0, 4.4, 4.0), 1, None)
    timed = [Point(0, 2, 0, None), Point(1, 52, 10, None), Point(3, 72, 30, None), Point(5, 92, 50, None)]
    expected = [Point(0, 2, 0, 5.0), Point(5, 92, 50, 4.4), Point(10, 142, 100, 4.0)]
    assert Run("DDP", timed[:3], 7, None).with_losses(losses) == Run("DDP", expected, 7, None, timed_steps=3)
    assert Run("DDP", timed, 7, None).with_losses(losses) == Run("DDP", expected, 7, None, timed_steps=5)
    assert Run("DDP", [*timed, Point(10, 142, 100, None)], 7, None).with_losses(losses) == Run("DDP", expected, 7, None)


def test_the_table_says_what_the_uncompressed_steps_of_powersgd_would_add():
    found = results()
    found.curves["powersgd"] = found.runs["powersgd"] = Run("power", curve(5, 5.0, 4.5, 4.0), 1, None)
    assert table(found).endswith("at DDP's pace they add 6 s.\n")


def test_a_saved_curve_is_reused_only_if_it_fits(tmp_path, monkeypatch):
    trained = []

    def train(trial, link, interval, target):
        trained.append((trial.label[-1], link, interval, target))
        return Run(trial.label, [Point(step, step, 0, 5 - step / 8) for step in range(0, 11, interval)], 1, None)

    monkeypatch.setattr(Trial, "train", train)
    for system, rank, interval in [("ddp", 4, 5), *[("powersgd", 4, 5)] * 2, ("powersgd", 2, 5), ("powersgd", 2, 2)]:
        measure(Trial(system, SETTINGS, {"rank": rank}, tmp_path), interval, None, tmp_path)
    assert trained == [("h", Link(), 5, None), ("4", Link(), 5, 3.75), ("2", Link(), 5, 3.75), ("2", Link(), 2, 3.75)]
    assert (list(load(tmp_path).curves), load(tmp_path).runs) == (["global", "powersgd"], {})


def test_results_of_version_1_still_open(tmp_path):
    (tmp_path / "results.json").write_text(
        '{"settings": {"model": "m", "text_sha256": "0", "workers": 2, "rate": 20.0, "steps": 5, "batch": 2, '
        '"lr": 5e-5, "held_out": 8, "seed": 0}, "runs": {"ddp": {"label": "DDP", "curve": [{"step": 5, "seconds": 9.0, '
        '"sent": 0.0, "loss": 4.0}], "worker_memory": 1, "server_memory": null}}, "version": 1}'
    )
    assert (load(tmp_path).settings.link, load(tmp_path).reaching("ddp")) == (Link(20, 20), (5, 9.0))


def test_without_ddp_there_is_no_target():
    alone = Results(SETTINGS, {"local": results().runs["local"]})
    assert table(alone).splitlines()[-1].startswith("| late |  |  |  |  | 1.0 s | 5.0 s |")
    assert finished(curve(1, 5.0, 4.9, 4.8), 10, alone.target)


@pytest.mark.parametrize(
    ("points", "stops"),
    [
        (curve(1, 5.0, 3.0), False),  # every system takes all steps
        (curve(1, 5.0, 3.0, 4.1), True),
        (curve(1, 5.0, 4.5, 4.1), False),
        (curve(1, 5.0, 4.5, 4.1, 4.0), True),
        (curve(1, *[5.0] * 6), False),
        (curve(1, *[5.0] * 7), True),  # three times DDP's steps
    ],
)
def test_a_system_that_misses_the_target_gets_more_steps(points, stops):
    assert finished(points, 10, results().target) == stops


@pytest.mark.slow
def test_saved_results_are_extended_and_reported_but_never_mixed(tmp_path):
    save(results(), tmp_path)
    assert load(tmp_path) == results_to_extend(tmp_path, SETTINGS) == results()
    with pytest.raises(click.UsageError, match="has results for steps 10, not 20: use those, or another --out"):
        results_to_extend(tmp_path, msgspec.structs.replace(SETTINGS, steps=20))
    for name in ("table.md", "finetune.png"):
        (tmp_path / name).unlink()
    assert table(results()) in CliRunner().invoke(main, ["--report", "--out", str(tmp_path)]).output
    assert (tmp_path / "table.md").read_text() == table(results())
    assert (tmp_path / "finetune.png").read_bytes().startswith(b"\x89PNG")
    assert "cannot read" in CliRunner().invoke(main, ["--report", "--out", str(tmp_path / "none")]).output


@pytest.mark.slow
@needs_root
def test_a_failed_worker_is_reported_and_nothing_stays():
    network = Network(f"finetune-test{os.getpid()}", 2)
    programs = ["input(); input()", "input()"]  # the first waits; the second ends without an answer
    failure = pytest.raises(click.ClickException, match="a worker failed during 'train'")
    with failure, made(network), hosts(network) as job:
        ask([job.start_worker(rank, [sys.executable, "-c", text]) for rank, text in enumerate(programs)], "train")
    assert None not in [process.returncode for process in job.started]
    assert network.name not in subprocess.run(["ip", "netns"], capture_output=True, text=True, check=True).stdout
