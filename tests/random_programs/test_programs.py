"""Random programs give what a plain NumPy model of the store gives: in threads, in the simulator and in processes.

`python -m tests.random_programs FIRST LAST` runs many more seeds.
"""

from __future__ import annotations

import pytest

from tests.random_programs.checks import report
from tests.random_programs.generator import generate
from tests.random_programs.running import findings_of, run_program

IN_THREADS = range(13)


def cases(quick, slow):
    """Return the seeds as parameters. Their name is not `seed`, of which only two would be quick."""
    return [*quick, *(pytest.param(seed, marks=pytest.mark.slow) for seed in slow)]


def assert_passes(seed, folder, place, uses_torch=False):
    program = generate(seed)
    findings = findings_of(run_program(program, folder, place, uses_torch))
    if findings:
        pytest.fail(report(program, findings), pytrace=False)


@pytest.mark.parametrize("number", cases(IN_THREADS[:6], IN_THREADS[6:]))
def test_in_threads(number, tmp_path):
    assert_passes(number, tmp_path, "threads")


@pytest.mark.parametrize("number", cases([20, 27], range(22, 27)))
def test_on_a_network_that_drops_duplicates_and_reorders(number, tmp_path):
    assert_passes(number, tmp_path, "simulator")


@pytest.mark.slow
@pytest.mark.parametrize("number", [30, 31, 32])
def test_with_tensors(number, tmp_path):
    pytest.importorskip("torch")
    assert_passes(number, tmp_path, "threads", uses_torch=True)


@pytest.mark.slow
@pytest.mark.parametrize("number", [36, 39, 40])
def test_in_processes(number, tmp_path):
    assert_passes(number, tmp_path, "processes")
