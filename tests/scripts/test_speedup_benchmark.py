"""The arithmetic and the report of `scripts/bench/speedup`, on made-up measurements."""

import math
from dataclasses import replace

import pytest
from click.testing import CliRunner

from scripts.bench.speedup import __main__ as command
from scripts.bench.speedup import job, report, results
from scripts.bench.speedup.case import Case
from scripts.bench.speedup.results import Result

BASELINE = [(200, 4.0), (400, 3.8), (600, 3.7), (800, 3.6)]
DETAILS = {"start_up": 6, "last_round": 3, "sent_bytes": [7e6, 1e6, 2e6], "rounds": [(6, 12), (3, 88)], "overruns": 2}
DETAILS |= {"training_share": 0.96, "batches": [(1, 100)]}
GRADKV = Result(Case("gradkv", "ocean", 8, 2.0), 0, BASELINE, 3.7, 100, 240.0, DETAILS)
DDP = Result(Case("ddp", "home", 8, 2.0), 0, BASELINE, 3.5, 100, 2000.0)


def run(folder, options):
    return CliRunner().invoke(
        command.main, ["--results", str(folder), "--step-time", "2", *options.split()], catch_exceptions=False
    )


@pytest.mark.parametrize(
    ("loss", "steps"),
    [(4.0, 200), (3.9, 200 * 2**0.5), (3.7, 600), (3.6, 800), (3.0, 800), (4.1, math.nan), (math.nan, math.nan)],
)
def test_one_machines_time_is_interpolated_and_never_extrapolated(loss, steps):
    result = replace(GRADKV, loss=loss)
    assert result.speedup == pytest.approx(steps * 2 / 240, nan_ok=True)
    assert result.is_capped == (loss == 3.0)


def test_only_the_rates_of_a_profile_are_scaled():
    link = DDP.case.link
    assert (link.up, link.down) == pytest.approx((0.196608, 0.98304))
    assert (link.rtt, link.loss, link.congestion) == (0.04, 0.005, "cubic")
    assert replace(DDP.case, profile="home+meeting").link == link
    assert replace(DDP.case, method="gradkv").link.up == pytest.approx(1.5 * link.up, rel=0.01)  # with its tables


def test_the_first_machine_has_room_for_all_heartbeats():
    case = Case("gradkv", "home+meeting", 8, 2.0)
    assert case.rates(1) == pytest.approx((20 * case.scale + 0.06, 100 * case.scale + 0.06))
    assert case.rates(0) == pytest.approx((1000 * case.scale + 0.42,) * 2)


def test_the_clock_runs_from_the_barrier_until_the_last_machine_returns():
    def timeline(*steps):
        return [{"began": began, "ended": began + 2, "round": length, "batches": 4} for began, length in steps]

    first = {"timeline": timeline((103, 1), (105, 2), (107, 2)), "ended": 111, "overruns": 1, "loss": 3.5}
    second = {"timeline": timeline((104, 1), (106, 2)), "ended": 112, "overruns": 2}
    second["timeline"].append({"began": 108, "round": 2})  # it has skipped that step
    details = {"start_up": 4, "last_round": 3, "rounds": [(1, 1), (2, 2)], "overruns": 3}
    details |= {"training_share": 1.0, "batches": [(4, 3)]}
    assert job.summarize(100, [first, second]) == {"loss": 3.5, "steps": 3, "seconds": 12, "details": details}


def test_a_curve_has_the_median_of_seeds_and_one_machine_of_any_profile():
    seeds = [replace(GRADKV, seed=seed, seconds=seconds) for seed, seconds in enumerate((200, 600, 300))]
    alone = replace(GRADKV, case=Case("gradkv", "home", 1, 2.0), seconds=1200)
    assert report.curve([*seeds, alone, DDP], "gradkv", "ocean") == {1: 1, 8: 4}


@pytest.mark.parametrize(("loss", "expected"), [(5.0, (5.0, 1000, 0.8)), (9.0, (4.0, 14600, 1600 / 14600))])
def test_ddp_has_the_better_batch_and_reuses_the_time_of_an_all_reduce(tmp_path, monkeypatch, loss, expected):
    def train(run):
        if run.method == "ddp":
            return {"steps": 50, "loss": loss if run.options["scale_beta1"] else loss + 1}
        return {"steps": round(800 / run.options["part"]), "loss": 3.0 + run.options["part"]}

    monkeypatch.setattr(command, "train", train)
    results.append(tmp_path / command.TIMES, DDP)
    run(tmp_path, "--method ddp --profile home --machines 8 --seed 1")
    added = results.read(tmp_path / command.TIMES)[1]
    assert (added.seed, added.loss, added.seconds, added.speedup) == (1, *expected)


@pytest.mark.slow
def test_the_report_has_the_latest_results_of_its_step_time(tmp_path):
    assert "has no results" in run(tmp_path, "--report").output
    for result in (replace(GRADKV, seconds=1), GRADKV, DDP, replace(GRADKV, case=Case("gradkv", "ocean", 8, 1.0))):
        results.append(tmp_path / command.TIMES, result)
    assert run(tmp_path, "--report").output.splitlines()[2:] == [
        "| DDP | `home` | 8 | 0 | 3.5000 | 100 | 2000 | 1600 | **0.80** |  |  |  |  |  |  "
        "| 20.00 s a step; beats the full run, so capped at its time |",
        "| gradkv | `ocean` | 8 | 0 | 3.7000 | 100 | 240 | 1200 | **5.00** | 6.0 | 3.0 | 96.0 | 7.0, 2.0 "
        "| 6 (12), 3 (88) | 1 (100) | 2 steps overran |",
    ]
    assert (tmp_path / "speedup.png").read_bytes().startswith(b"\x89PNG")
