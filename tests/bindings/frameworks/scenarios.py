"""Makes a pytest case of each function `check_*` of a program that runs on every rank of a job.

Starting a job costs more than a scenario does, so the selected cases of a test share one. After a failure the ranks may
be out of step, so the remaining scenarios get a new job.
"""

import gc
import os
import re
import sys
from pathlib import Path

import pytest

_failures = {}
"""By program and scenario: the report of its failure, or None if it has passed."""


def scenarios_of(program):
    """Parametrize a test's argument `scenario` by the scenarios of a program."""
    return pytest.mark.parametrize("scenario", re.findall(r"^def check_(\w+)", program.read_text(), re.MULTILINE))


def assert_passes(request, program, start, processes=2):
    """Fail unless all processes pass the test's scenario. `start(arguments, folder)` runs a job."""
    scenario = request.node.callspec.params["scenario"]
    cases = [item for item in request.session.items if getattr(item, "function", None) is request.function]
    selected = [case.callspec.params["scenario"] for case in cases]
    if (program, scenario) not in _failures:
        folder = request.getfixturevalue("tmp_path")
        _run_job(program, selected[selected.index(scenario) :], start, folder, processes)
    if failure := _failures.pop((program, scenario)):
        pytest.fail(failure, pytrace=False)


def _run_job(program, scenarios, start, folder, processes):
    (folder / "passed").mkdir(parents=True)
    try:
        start([str(program), str(folder), *scenarios], folder)
        failure = None
    except AssertionError as error:
        failure = str(error)
    for scenario in scenarios:
        if len(list((folder / "passed").glob(f"{scenario}.*"))) != processes:
            _failures[program, scenario] = failure or "the job ended without running this scenario"
            return
        _failures[program, scenario] = failure if scenario == scenarios[-1] else None  # the job has to end well too


def run_scenarios(namespace):
    """In a process of the job: run the scenarios that the command line names after the job's folder."""
    passed = Path(sys.argv[1], "passed").resolve()
    for scenario in sys.argv[2:]:
        gc.collect()
        gc.freeze()  # the frameworks collect in each run, and would walk all that earlier scenarios have imported
        namespace[f"check_{scenario}"]()
        (passed / f"{scenario}.{os.getpid()}").touch()
