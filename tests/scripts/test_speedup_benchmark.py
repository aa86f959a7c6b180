"""The arithmetic and the report of `scripts/bench/speedup`, on made-up measurements."""

import math
from dataclasses import replace

import pytest
from click.testing import CliRunner

from scripts.bench.speedup import __main__ as command
from scripts.bench.speedup import job, plot, results
from scripts.bench.speedup.case import Case
from scripts.bench.speedup.results import Result
from scripts.bench.speedup.tuning import Settings, search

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


@pytest.mark.parametrize(("loss", "steps"), [(4.0, 200), (3.7, 450), (3.625, 650), (3.5, 800), (4.1, math.nan)])
def test_one_machine_may_stop_its_full_run_early(loss, steps):
    curve = [{"step": 0, "loss": 5}, {"step": 400, "loss": 3.75}, {"step": 500, "loss": 3.65}]
    assert replace(GRADKV, loss=loss, alone={"curve": curve}).steps_alone == pytest.approx(steps, nan_ok=True)


def test_only_the_rates_of_a_profile_are_scaled():
    link = DDP.case.link
    assert (link.up, link.down) == pytest.approx((0.2946706, 1.473353))
    assert (link.rtt, link.loss, link.congestion) == (0.04, 0.005, "cubic")
    assert replace(DDP.case, profile="home+meeting").link == link


@pytest.mark.parametrize("method", ["torchft", "ddp"])
def test_all_methods_have_the_same_links(method):
    other = replace(GRADKV.case, method=method)
    assert (other.link, other.rates(0), other.rates(1)) == (GRADKV.case.link, *map(GRADKV.case.rates, (0, 1)))


def test_the_first_machine_has_room_for_all_heartbeats():
    case = Case("gradkv", "home+meeting", 8, 2.0)
    assert case.rates(1) == pytest.approx((20 * case.scale + 0.06, 100 * case.scale + 0.06))
    assert case.rates(0) == pytest.approx((1000 * case.scale + 0.42,) * 2)


def test_the_clock_runs_from_the_barrier_until_the_last_machine_returns():
    def timeline(*steps):
        return [{"began": began, "ended": began + 2, "round": length, "batches": 4} for began, length in steps]

    first = {"timeline": timeline((103, 1), (105, 2), (107, 2)), "ended": 111, "overruns": 1, "loss": 3.5}
    first |= {"accuracy": 80, "curve": [{"time": 103, "loss": 5}]}
    second = {"timeline": timeline((104, 1), (106, 2)), "ended": 112, "overruns": 2}
    second["timeline"].append({"began": 108, "round": 2})  # it has skipped that step
    details = {"start_up": 4, "last_round": 3, "rounds": [(1, 1), (2, 2)], "overruns": 3}
    details |= {"training_share": 1.0, "batches": [(4, 3)]}
    quality = {"loss": 3.5, "accuracy": 80, "curve": [{"time": 3, "loss": 5}]}
    assert job.summarize(100, [first, second]) == {**quality, "steps": 3, "seconds": 12, "details": details}


def test_each_line_of_the_plot_ends_at_its_runs_result():
    alone = {"steps": 800, "accuracy": 84, "curve": [{"step": 400, "time": 1234.5, "accuracy": 70}]}
    result = replace(GRADKV, accuracy=81, curve=[{"step": 50, "time": 130, "accuracy": 60}], alone=alone)
    assert plot.lines([result], "accuracy") == {
        ("gradkv", 0): [(130, 60), (240, 81)],
        ("alone", 0): [(800, 70), (1600, 84)],
    }


@pytest.mark.parametrize(
    ("settings", "steps", "delay", "seconds"),
    [
        (Settings(50, rounds=7), 49, 0, 98 + 7 * 5.5),
        (Settings(60, parts=8, rounds=10, overlap=2), 480, 16, 120 + 10 * 1.5),
        (Settings(60, parts=8, rounds=10, overlap=3), 480, 24, 120 + 10 * 0.5),
        (Settings(60, rounds=30, overlap=3), 60, 1, 120 + 30 * 3.5),
    ],
)
def test_torchft_ends_with_a_round_and_waits_for_what_its_delay_does_not_hide(settings, steps, delay, seconds):
    assert (settings.steps, settings.delay) == (steps, delay)
    assert settings.seconds(step_time=2, all_reduce=5, round_trip=0.5) == seconds


def test_the_search_returns_to_a_setting_that_a_later_one_affects_and_repeats_no_trial():
    tried = []

    def score(settings):
        tried.append(settings)
        wrong_rate = abs(math.log2(settings.rate_factor * settings.parts / 32))
        return -abs(settings.rounds - 15) - abs(settings.parts - 2), -wrong_rate

    assert search(60, 8, score) == Settings(60, parts=2, rounds=15, rate_factor=16)
    assert len(set(tried)) == len(tried)


@pytest.mark.parametrize(("loss", "expected"), [(5.0, (5.0, 1000, 0.8)), (9.0, (4.0, 14600, 1600 / 14600))])
def test_ddp_has_the_better_batch_and_reuses_the_time_of_an_all_reduce(tmp_path, monkeypatch, loss, expected):
    def train(run):
        if run.method == "ddp":
            return {"steps": 50, "loss": loss if run.options["scale_beta1"] else loss + 1, "curve": halfway(50)}
        return {"steps": round(800 / run.options["part"]), "loss": 3.0 + run.options["part"], "curve": halfway(800)}

    def halfway(steps):
        return [{"step": steps / 2, "time": 1234.5, "loss": 6.0}]

    monkeypatch.setattr(command, "train", train)
    results.append(tmp_path / command.TIMES, DDP)
    run(tmp_path, "--method ddp --profile home --machines 8 --seed 1")
    added = results.read(tmp_path / command.TIMES)[1]
    assert (added.seed, added.loss, added.seconds, added.speedup) == (1, *expected)
    assert added.curve[0]["time"] == added.seconds / 2 and added.alone["loss"] == 4.0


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
