"""The speed-up that `plan` estimates, against the timed runs that docs/measured/speedup.md publishes."""

import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from kvstore.server.cli import cli
from kvstore.server.measure import launched, plan
from kvstore.server.measure.speedup import describe_speedup, speedup_range

DOCS = Path(__file__).resolve().parents[3] / "docs"
PAGE = (DOCS / "measured/speedup.md").read_text()
AUTO = plan.CodecCost(share=2.05 / 32, encode=1e-9, decode=3e-10)
EMULATED_JOB = "--params 40M --step-time 12s --accumulation 8"
HOME = "--upload 20Mbit/s --latency 40ms --loss 0.5%"
LINKS = {
    "`ocean`": "--latency 150ms --loss 0.1%",
    "`home`": HOME,
    "`home`, and the first machine has 1 Gbit/s": f"{HOME} --first-bandwidth 1Gbit/s",
}


def rows(header):
    lines = PAGE[PAGE.index(header) :].partition("\n\n")[0].splitlines()[2:]
    return [[cell.strip(" *") for cell in line.split("|")[1:-1]] for line in lines]


TIMED = [  # link, machines, predicted steps per round, and speed-ups: of 0.11.0 on a fast CPU, then of 0.7.0 and 0.8.0
    ("`ocean`", 8, 6, [5.81, 5.53, 5.15]),
    ("`ocean`", 2, 3, [1.70]),
    ("`ocean`", 4, 3, [2.75]),
    ("`ocean`", 8, 6, [4.67, 5.06, 5.87, 6.25]),
    ("`home`", 8, 24, [3.32, 4.16]),
    ("`home`, and the first machine has 1 Gbit/s", 8, 6, [5.03]),
]


def estimate(output):
    return tuple(map(float, re.search(r"Estimated speed-up .*?: (\S+) to (\S+)", output).groups()))


@pytest.fixture
def run_plan(monkeypatch):
    """The command, with CPU times that do not depend on this machine."""
    monkeypatch.setattr(plan, "measure_codec", lambda text, workers: (AUTO, AUTO))
    monkeypatch.setattr(launched, "measure_merge", lambda: 2e-9)
    monkeypatch.setattr(plan, "measure_powersgd", lambda: 1e-9)
    return lambda options: " ".join(CliRunner().invoke(cli, f"plan {options}", catch_exceptions=False).output.split())


@pytest.mark.parametrize(("link", "machines", "length", "measured"), TIMED)
def test_each_timed_run_is_in_a_narrow_range(run_plan, link, machines, length, measured):
    output = run_plan(f"{EMULATED_JOB} --workers {machines} {LINKS[link]}")
    low, high = estimate(output)
    assert low <= min(measured) and max(measured) <= high <= min(1.7 * low, machines)
    assert "extrapolated" not in output and "small batch" not in output
    assert f"rounds of about {length} steps" in output


@pytest.mark.parametrize(("task", "step"), [("`answers`", "--accumulation 1 --batch-size 16"), ("`lora_2048`", "")])
def test_each_published_run_is_in_the_published_range(run_plan, task, step):
    output = run_plan(f"{EMULATED_JOB} {step} --workers 8 {LINKS['`ocean`']}")
    low, high = estimate(output)
    (measured,) = (row[-1] for row in rows("| task | method |") if row[:2] == [task, "gradkv"])
    assert all(low <= float(speedup) <= high for speedup in measured.split(","))
    (row,) = (row for row in rows("| task | link | estimate |") if row[:2] == [task, "`ocean`"])
    assert row[2] == f"{low} to {high}" and f"rounds of about {row[3]} steps" in output


@pytest.mark.parametrize("machines", [2, 4, 8])
def test_fine_tuning_on_distant_machines_gets_the_command_of_the_readme(run_plan, machines):
    output = run_plan(f"{EMULATED_JOB} --workers {machines} {LINKS['`ocean`']}")
    assert "Recommended: local steps: gradkv launch --local-steps " in output
    assert machines > 2 or "codec_hook would keep the workers busy too" in output


def test_the_example_of_the_quick_start(run_plan):
    page = (DOCS / "begin/start.md").read_text()
    output = run_plan(re.search(r"^gradkv plan (.*)", page, re.MULTILINE)[1])
    (row,) = (row for row in rows("| task | link | estimate |") if row[0] == "`lora_2048`")
    assert "Recommended: local steps" in output and row[2] in output


def test_the_quick_start_has_the_thresholds_that_plan_prints(run_plan):
    page = " ".join((DOCS / "begin/start.md").read_text().replace("`", "").split())
    assert plan.THRESHOLDS in page and plan.THRESHOLDS in run_plan("")


def test_a_batch_that_splits_far_above_the_floor_counts_like_an_accumulation(run_plan):
    job = f"--params 40M --step-time 12s --workers 8 {LINKS['`ocean`']}"
    split = run_plan(f"{job} --batch-size 16")
    assert estimate(split) == estimate(run_plan(f"{job} --accumulation 16"))
    assert "each with 2 of the 16 samples" in split and "would not shorten" not in split


@pytest.mark.parametrize(
    ("options", "highest", "reason"),
    [
        ("--step-time 0.15s --batch-size 8", 1.0, "a pass takes at least 0.15 s"),
        ("--step-time 0.3s --batch-size 8", 2.0, "a pass takes at least 0.15 s"),
        ("--step-time 0.3s --batch-size 4 --accumulation 2", 2.0, "a pass takes at least 0.15 s"),
        ("--step-time 0.3s --batch-size 8 --floor 20ms", 4.0, None),
        ("--step-time 0.3s --accumulation 4", 4.0, "they cannot be divided further"),
    ],
)
def test_the_estimate_is_counted_against_the_whole_step(run_plan, options, highest, reason):
    output = run_plan(f"--workers 4 --params 100k --bandwidth 10Gbit/s --latency 0.1ms {options}")
    assert estimate(output)[1] == highest
    assert f"would not shorten the steps, because {reason}" in output if reason else "would not shorten" not in output


@pytest.mark.parametrize(("step", "recommended"), [("0.2s", "one machine"), ("2s", "local steps")])
def test_one_machine_is_recommended_if_it_is_faster(run_plan, step, recommended):
    output = run_plan(f"--workers 8 --batch-size 8 --step-time {step} --params 1M --latency 100ms")
    assert f"Recommended: {recommended}" in output
    assert (sum(estimate(output)) / 2 < 1) == (recommended == "one machine")


@pytest.mark.parametrize(("parameters", "has_fragments"), [("1M", False), ("40M", True)])
def test_it_says_if_the_model_is_sent_in_fragments(run_plan, parameters, has_fragments):
    output = run_plan(f"--workers 8 --params {parameters} --step-time 12s --accumulation 8 {LINKS['`ocean`']}")
    assert ("is sent in fragments" in output) == has_fragments


def test_the_gpus_of_a_machine_count_as_one(run_plan):
    assert "1.3 to 2.0 on 2 equally fast machines" in run_plan(f"{EMULATED_JOB} --workers 8 --gpus-per-machine 4")


def test_another_codec_gets_its_option_and_no_estimate(run_plan):
    output = run_plan("--codec sparseloco")
    assert "--local-steps-option compression_params=sparseloco" in output
    assert "Estimated speed-up" not in output and "only for the default codec" in output


@pytest.mark.parametrize("options", ["", EMULATED_JOB, f"{EMULATED_JOB} {HOME}", "--codec 2bit"])
def test_the_table_and_the_text_describe_one_job(run_plan, options):
    output = run_plan(f"--workers 8 --latency 150ms {options}")
    ((mark, use, traffic),) = re.findall(r"(\S+) local steps, \w+ [\d.]+ (\d+%) [\d.]+ (\S+ GB per hour)", output)
    assert mark == ">" and f"workers compute {use} of the time" in output and f"the first one {traffic}" in output


@pytest.mark.parametrize(("machines", "worst", "best"), [(4, 1.1, 4), (8, 1.4, 7.8125)])
def test_without_accumulation_the_range_includes_the_worst_job_and_the_best(machines, worst, best):
    low, high = speedup_range(machines, 3, parts=1)
    assert 0.8 * worst < low < worst and high == best


@pytest.mark.parametrize(("parts", "low"), [(1, 1.13), (2, 1.78), (4, 2.86), (6, 3.81), (8, 4.69)])
def test_accumulation_narrows_the_range(parts, low):
    assert speedup_range(8, 3, parts) == pytest.approx((low, 7.81), abs=0.005)
    text = describe_speedup(8, 3, parts)
    assert ("best learning rate" in text) == ("narrows the range" in text) == (parts < 8)


@pytest.mark.parametrize(
    ("job", "caveat"),
    [((9, 6, 9), "extrapolated"), ((8, 33, 8), "extrapolated"), ((2, 3, 1), "small batch")],
)
def test_the_estimate_names_its_limits(job, caveat):
    assert caveat in describe_speedup(*job) and caveat not in describe_speedup(8, 30, 8)


@pytest.mark.parametrize(("job", "is_poor"), [((2, 99, 2), True), ((8, 18, 8), True), ((8, 12, 8), False)])
def test_it_says_if_machines_gain_nothing_or_double_the_gpu_hours(job, is_poor):
    assert ("not pay" in describe_speedup(*job)) == is_poor
