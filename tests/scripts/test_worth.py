"""The scaling benchmark: its arithmetic, cache and report on made-up losses, and one tiny real job."""

import json
import math
import shutil
import subprocess
import sys
from dataclasses import replace
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from scripts.accuracy.worth import __main__ as command
from scripts.accuracy.worth.arithmetic import at_same_loss, geometric_mean, median_worth, share_of_data
from scripts.accuracy.worth.cache import Cache
from scripts.accuracy.worth.run import Run
from scripts.accuracy.worth.sources import PRODUCT, Sources

ALONE = {1: 3.0, 2: 3.2, 4: 3.6, 8: 3.8, 16: 4.0}
WORTH = "scripts/accuracy/worth"
METHODS = ["alone", "ddp", "local"]
LOCAL = Run("tuned", method="local", options={"settings": {"delay": 1}})

TINY_TASK = """
import torch
from scripts.accuracy.worth.task import Task

class Regression(torch.nn.Linear):
    def forward(self, inputs, labels):
        return {"loss": (super().forward(inputs) - labels).square().mean()}

def load():
    samples = [{"inputs": row, "labels": row.sum(0, keepdim=True)} for row in torch.randn(128, 4)]
    return Task(Regression(4, 1), samples[:96], samples[96:], rate=0.03, batch=4)
"""


@pytest.fixture
def tree(tmp_path):
    shutil.copytree(command.ROOT / "scripts/accuracy", tmp_path / "scripts/accuracy")
    return tmp_path


def edit(path):
    path.parent.mkdir(exist_ok=True)
    with path.open("a") as file:
        file.write("CHANGED = True\n")


def trains(tree, run):
    execute = Mock(return_value={"loss": 1.0})
    assert Cache(tree / "results", tree, execute).result(run) == {"loss": 1.0}
    return execute.called


@pytest.mark.parametrize(
    ("loss", "share"), [(3.0, 1), (3.2, 1 / 2), (3.4, 2**-1.5), (2.8, 2), (4.2, 1 / 32), (math.nan, 0)]
)
def test_the_share_is_interpolated_in_its_logarithm(loss, share):
    assert share_of_data(loss, ALONE.get) == pytest.approx(share)


def test_a_baseline_that_does_not_learn_gives_no_worth():
    share = share_of_data(2.9, {1: 3.1, 2: 3.0}.get)
    assert math.isnan(geometric_mean([1, median_worth([share, 1, 2])]))


def test_forgetting_is_compared_at_the_same_held_out_loss():
    assert at_same_loss(3.5, ALONE.get, {2: 6.0, 4: 5.0}.get) == pytest.approx(5.25)


@pytest.mark.parametrize(
    ("path", "repeated"),
    [
        ("server/anything.py", ["local"]),
        (f"{WORTH}/pace.py", ["local"]),
        (f"{WORTH}/methods/alone.py", ["alone", "ddp"]),
        (f"{WORTH}/tasks/tuned.py", METHODS),
        (f"{WORTH}/execute.py", METHODS),
        ("scripts/accuracy/language.py", METHODS),
        (f"{WORTH}/tasks/t5.py", []),
        (f"{WORTH}/report.py", []),
        (f"{WORTH}/__main__.py", []),
    ],
)
def test_a_change_of_source_repeats_only_the_runs_that_depend_on_it(tree, path, repeated):
    assert all(trains(tree, Run("tuned", method=method)) for method in METHODS)
    edit(tree / path)
    assert [method for method in METHODS if trains(tree, Run("tuned", method=method))] == repeated


def test_no_baseline_depends_on_the_product():
    sources = Sources(command.ROOT)
    modules = {module for task in command.TASKS for module in sources.modules_of(Run(task, method="ddp"))}
    assert {module.partition(".")[0] for module in modules} == {"scripts"}


@pytest.mark.parametrize(
    "change",
    [
        {"seed": 1},
        {"rate_factor": 2.0},
        {"merges_batches": True},
        {"arguments": {"optim": "sgd"}},
        {"options": {"settings": {"delay": 2}}},
    ],
)
def test_a_change_of_settings_repeats_the_run(tree, change):
    assert [trains(tree, run) for run in (LOCAL, replace(LOCAL, **change), LOCAL)] == [True, True, False]


def test_a_change_of_the_environment_repeats_the_run(tree, monkeypatch):
    assert trains(tree, LOCAL)
    monkeypatch.setenv("KVSTORE_TIMEOUT", "77")
    assert trains(tree, LOCAL)
    monkeypatch.setattr("importlib.metadata.version", lambda library: "99")
    assert trains(tree, LOCAL)


def test_a_run_whose_source_changed_meanwhile_is_not_cached(tree):
    cache = Cache(tree / "results", tree, lambda run: {"loss": 2.0})
    edit(tree / "server/anything.py")
    assert cache.result(LOCAL) == {"loss": 2.0}
    assert (tree / "results").read_text() == ""


def test_another_writers_result_is_found_after_old_and_truncated_lines(tree):
    (tree / "results").write_text('["tuned local 8 0", {"loss": 3}]\n{"key": {"ta')
    cache = Cache(tree / "results", tree, lambda run: {"loss": 2.0})
    assert trains(tree, LOCAL)
    assert cache.result(LOCAL) == {"loss": 1.0}


def made_up(run):
    if run.method == "alone":
        return {"loss": ALONE[run.options["part"]], "steps": 9, "unrelated_loss": 7 - run.options["part"]}
    if run.method == "ddp":
        return {"loss": 3.1 if run.options["scale_beta1"] else math.nan, "steps": 9, "unrelated_loss": 6}
    job = {"steps": 9, "rounds": 3, "samples_per_second": 20, "own_steps": [9, 1], "overruns": 0}
    job |= {"efficiency": 3 / run.options["floor"]} if "floor" in run.options else {}
    return job | {"loss": {"tuned": [3.2, 3.0, 3.6], "lora": [3.8] * 3}[run.task][run.seed]}


@pytest.fixture
def report(tmp_path, monkeypatch):
    monkeypatch.setattr(command, "train", Mock(side_effect=made_up))
    monkeypatch.chdir(tmp_path)
    return lambda options: CliRunner().invoke(command.main, options, catch_exceptions=False).output.splitlines()


def test_runs_are_reported_and_plotted(report, tmp_path):
    assert report("--workers 8 --plot worth.png") == [
        "tuned      local x8 seed 0: worth 4.00 of 8, loss 3.2000, 9 steps, 3 rounds",
        "tuned      ddp x8 seed 0: worth 5.66 of 8, loss 3.1000, 9 steps, unrelated text 6.0000 (alone 5.5000), "
        "with beta1 ** N (loss nan with beta1)",
    ]
    assert (tmp_path / "worth.png").read_bytes().startswith(b"\x89PNG")


def test_seeds_have_a_median_and_tasks_a_geometric_mean(report):
    lines = report("--workers 8 --method local --task tuned --task lora --seed 0 --seed 1 --seed 2")
    assert [line for line in lines if "seed" not in line] == [
        "tuned      local x8 median: worth 4.00",
        "lora       local x8 median: worth 1.00",
        "all tasks  local x8 geometric mean: worth 2.00",
    ]


def test_unequal_workers_count_as_the_sum_of_their_speeds(report):
    (line,) = report("--speeds 10,1 --step-time 0.5")
    assert line.endswith("worth 0.55 of 1.1, loss 3.2000, 9 steps, 3 rounds, 20.0 samples/s, own steps [9, 1]")


def test_batches_at_the_floor_are_worth_less(report):
    (line,) = report("--workers 8 --method local --floor 12")
    assert "worth 1.00 of 8, loss 3.2000" in line


def test_options_reach_the_run_and_losses_need_no_baseline(report):
    report("--speeds 1,0.5 --step-time 1 --set delay=1 --set balance=False --arg optim=sgd --losses-only")
    options = {"settings": {"sync_every": "auto", "delay": 1, "balance": False}, "step_seconds": [1, 2]}
    command.train.assert_called_once_with(Run("tuned", 0, 1.0, {"optim": "sgd"}, "local", options))


def test_an_exchange_selects_modelled_timings_and_needs_no_padding(report):
    (line,) = report("--speeds 1,0.5 --exchange 8 --losses-only")
    options = command.train.call_args.args[0].options
    timings = {"step": [12, 24], "exchange": 96, "latency": 0.8, "overhead": 0.3, "parameters": 40_000_000}
    assert (options["timings"], options["step_seconds"]) == (timings, [0, 0])
    assert line.endswith("3 rounds, own steps [9, 1]")


@pytest.mark.parametrize(
    ("options", "error"),
    [("--set delay", "NAME=VALUE"), ("--speeds 1,2", "needs --step-time"), ("--arg seed=1", "use --seed")],
)
def test_wrong_options_are_refused(report, options, error):
    assert error in report(options)[-1]


@pytest.mark.slow
@pytest.mark.fresh_processes
def test_a_real_job_uses_the_product_in_its_own_tree(tree):
    (tree / WORTH / "tasks/tiny.py").write_text(TINY_TASK)
    for folder in PRODUCT:
        (tree / folder).symlink_to(command.ROOT / folder)
    elsewhere = tree / "elsewhere"
    elsewhere.mkdir()
    (elsewhere / "kvstore.py").write_text("raise SystemExit('the wrong gradkv')")
    options = "--task tiny --workers 2 --set sync_every=3 --set delay=0 --step-time 0.05"
    subprocess.run([sys.executable, tree / WORTH, *options.split()], cwd=elsewhere, check=True, timeout=500)

    records = [json.loads(line) for line in (elsewhere / "worth.jsonl").read_text().splitlines()]
    alone, ddp, (local,) = ([one["result"] for one in records if one["key"]["method"] == name] for name in METHODS)
    assert [result["steps"] for result in alone[:2] + ddp] == [12, 24, 12, 12]
    assert (local["own_steps"], local["epochs"]) == ([12, 12], 1)
    assert local["samples_per_second"] < 2 * 4 / 0.05
    assert ddp[0]["loss"] != ddp[1]["loss"]

    options = "--task tiny --workers 2 --method local --losses-only --set divide_batch=True --exchange 0.6 --floor 9"
    subprocess.run([sys.executable, tree / WORTH, *options.split()], cwd=elsewhere, check=True, timeout=500)
    split = json.loads((elsewhere / "worth.jsonl").read_text().splitlines()[-1])["result"]
    assert split["batches"] == [["1x2", 24]] and split["efficiency"] == pytest.approx(6 / 9)
