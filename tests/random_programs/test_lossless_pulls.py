"""With every codec, lossless pulls give the bits of plain pulls, and those that 0.9.0 gave with plain pulls.

`python -m tests.random_programs FIRST LAST --lossless` runs many more seeds.
"""

from __future__ import annotations

import json

import numpy as np
import pytest

from kvstore.compression.codec import CompressionType
from kvstore.distributed import lossless
from tests.random_programs import program as p
from tests.random_programs import third_party
from tests.random_programs.checks import Fault, check, compare, digests, report
from tests.random_programs.lossless_generator import BRIEF_SEEDS, MAIN_CODECS, NOT_ELASTIC, generate_lossless
from tests.random_programs.plain_pulls import ShortAnswer, run_with_plain_pulls, short_answers
from tests.random_programs.recorded import FIXTURE, depends_on_machine
from tests.random_programs.running import run_program

RECORDED = json.loads(FIXTURE.read_text())["programs"]
NAMES = [codec["type"] for codec in MAIN_CODECS]
QUICK = {"qsgd", "ef21", "powersgd"}


def passing_runs(seed, folder, place="threads"):
    """Return a seed's runs with lossless and with plain pulls, unless something is wrong with the first."""
    folder.mkdir(exist_ok=True)
    run = run_program(generate_lossless(seed), folder, place)
    plain = run_with_plain_pulls(run)
    if findings := sorted(check(run) + compare(run, plain, "plain pulls"), key=lambda finding: finding.step):
        pytest.fail(report(run.program, findings), pytrace=False)
    return run, plain


def test_the_brief_programs_have_every_codec_and_every_disturbance():
    assert {*NAMES} == {codec.value for codec in CompressionType} - {"none"} | {third_party.NAME}

    programs = [generate_lossless(seed) for seed in BRIEF_SEEDS]
    actions = {type(action) for program in programs for _, action in program.steps}
    assert {p.Join, p.Fail, p.Resume, p.SetValue, p.Load} <= actions
    assert any(call.non_finite for program in programs for call in program.actions(p.Call))


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in QUICK else pytest.mark.slow) for name in NAMES]
)
def test_short_answers_change_no_bit(name, tmp_path):
    answers = set()
    for seed in BRIEF_SEEDS[NAMES.index(name) :: len(NAMES)]:
        run, plain = passing_runs(seed, tmp_path / str(seed))
        answers |= {answer for answer in short_answers(run, plain) if answer.codec == name}

        if not depends_on_machine(run.program):
            found, recorded = digests(run), RECORDED[f"lossless, seed {seed}"]
            text = digests(plain)["program"]
            assert text == recorded["program"], "the generator has changed: see tests/random_programs/recorded.py"
            assert found | {"program": text} == recorded

    assert ShortAnswer(name, has_optimizer=False, store="first") in answers
    assert ShortAnswer(name, has_optimizer=True, store="first") in answers
    assert ShortAnswer(name, has_optimizer=True, store="resumed") in answers
    assert any(answer.store == "joined" for answer in answers) == (name not in NOT_ELASTIC)


@pytest.mark.parametrize(
    ("number", "place"),
    [
        (63, "threads"),
        pytest.param(41, "threads", marks=pytest.mark.slow),
        pytest.param(62, "simulator", marks=pytest.mark.slow),
        pytest.param(84, "processes", marks=pytest.mark.slow),
    ],
)
def test_a_choice_by_measured_times_changes_no_bit(number, place, tmp_path):
    run, plain = passing_runs(number, tmp_path, place)
    assert "timings" not in run.program.settings
    assert any(short_answers(run, plain))  # the first answers are short on any link, so that they can be timed


def test_a_pull_that_falls_back_to_plain_values_is_noticed(monkeypatch, tmp_path):
    monkeypatch.setattr(lossless, "checksum", lambda weights: -1)
    run = run_program(generate_lossless(BRIEF_SEEDS[-1]), tmp_path)
    assert Fault.FAILED_PULL in {finding.fault for finding in check(run)}


def test_a_bit_that_is_wrong_on_all_ranks_is_noticed(tmp_path):
    run, plain = passing_runs(BRIEF_SEEDS[-1], tmp_path)
    assert not any(short_answers(plain, plain))

    key = next(iter(run.program.keys))
    for log in run.logs:
        log.reads[max(log.reads)][key].view(np.uint32)[3, 4] ^= 1
    assert {finding.fault for finding in compare(run, plain, "plain pulls")} == {Fault.WRONG_VALUE}
