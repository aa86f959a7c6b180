"""The random programs contain what they are meant to, and the checks notice each kind of fault."""

from __future__ import annotations

import copy

import numpy as np
import pytest

from kvstore.checkpoint.format import read_checkpoint, write_checkpoint
from tests.random_programs import program as p
from tests.random_programs.checks import Fault, Run, check, compare_with_key_by_key, digests
from tests.random_programs.generator import generate, generate_for_codec
from tests.random_programs.model import predict
from tests.random_programs.running import run_program
from tests.random_programs.test_programs import IN_THREADS

TWO_BIT = {"type": "2bit", "threshold": 0.5}


def test_the_seeds_that_run_in_threads_cover_every_action_and_spelling():
    programs = [generate(seed) for seed in IN_THREADS]
    actions = [action for program in programs for _, action in program.steps]
    assert {type(action) for action in actions} == set(p.Action.__subclasses__())

    calls = [action for action in actions if isinstance(action, p.Call)]
    spellings = {(call.method, call.spelling, call.is_async) for call in calls}
    assert len(spellings) == 3 * 6 * 2
    assert {program.workers for program in programs} == {2, 3, 4}
    assert {program.servers for program in programs} == {1, 2, 3}
    assert {program.average for program in programs} == {False, True}


@pytest.fixture(scope="module")
def correct(tmp_path_factory):
    """A run with lossless pulls, which the model computes in full."""
    program = generate_for_codec(0, TWO_BIT, has_optimizer=False)
    program.settings["rate_limit"] = 100_000
    run = run_program(program, tmp_path_factory.mktemp("correct"))
    assert predict(program).is_exact
    return run


@pytest.fixture
def run(correct):
    """A copy of that run, whose logs a test may spoil."""
    return Run(correct.program, copy.deepcopy(correct.logs), correct.folder)


def new_faults(spoiled, correct):
    return [finding.fault for finding in set(check(spoiled)) - set(check(correct))]


def reads_of_first_key(run):
    key = next(iter(run.program.keys))
    return [reads[key] for _, reads in sorted(run.logs[1].reads.items()) if key in reads]


def test_a_rate_limit_turns_lossless_pulls_on(run):
    key, spec = next(iter(run.program.keys.items()))
    sizes = [counts[key][2] for counts in run.logs[0].stats.values()]
    assert any(0 < size < spec.nbytes / 4 for size in sizes), sizes


def test_one_wrong_bit_is_noticed(run, correct):
    reads_of_first_key(run)[-1].view(np.uint32)[3, 4] ^= 1
    assert new_faults(run, correct) == [Fault.WRONG_VALUE]
    assert digests(run)["reads"] != digests(correct)["reads"]
    assert [finding.fault for finding in compare_with_key_by_key(run)] == [Fault.WRONG_VALUE]


def test_an_older_value_is_noticed(run, correct):
    first, *_, last = reads_of_first_key(run)
    last[...] = first
    assert new_faults(run, correct) == [Fault.OLDER_VALUE]


@pytest.mark.parametrize(
    ("change", "fault"),
    [((1, 0, 0), Fault.WRONG_COUNT), ((0, 1, 0), Fault.WRONG_COUNT), ((0, 0, 1), Fault.EXTRA_DOWNLOAD)],
)
def test_a_wrong_counter_is_noticed(run, correct, change, fault):
    counts = run.logs[0].stats[max(run.logs[0].stats)]  # this round is uncompressed
    key = next(iter(counts))
    counts[key] = tuple(np.add(counts[key], change))
    assert new_faults(run, correct) == [fault]


def test_an_error_that_names_another_key_is_noticed(run, correct):
    errors = run.logs[0].errors
    number = min(errors)
    errors[number] = "another key", errors[number][1]
    assert new_faults(run, correct) == [Fault.WRONG_ERROR]


def test_a_wrong_residual_is_noticed(run, correct, tmp_path):
    for path in correct.folder.glob("*"):
        if path.is_file():
            (tmp_path / path.name).write_bytes(path.read_bytes())
    run.folder = tmp_path
    path = tmp_path / f"{run.program.actions(p.Save)[0].name}.rank1"
    saved = read_checkpoint(path)
    next(iter(saved.arrays.values()))["residual"][0] += 1
    write_checkpoint(path, saved)

    assert new_faults(run, correct) == [Fault.WRONG_FILE]
    assert digests(run)["residuals"] != digests(correct)["residuals"]
