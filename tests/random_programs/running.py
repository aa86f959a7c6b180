"""Runs a program in one of three places, and checks it."""

from __future__ import annotations

from pathlib import Path

from tests.random_programs.checks import Finding, Run, check, compare, compare_with_key_by_key
from tests.random_programs.model import predict
from tests.random_programs.plain_pulls import run_with_plain_pulls
from tests.random_programs.processes import run_in_processes
from tests.random_programs.program import Program
from tests.random_programs.script import Options
from tests.random_programs.simulated import SimulatedJobs
from tests.random_programs.threads import run_in_threads

PLACES = ("threads", "simulator", "processes")


def run_program(program: Program, folder: Path, place: str = "threads", uses_torch: bool = False) -> Run:
    options = Options(uses_torch)
    if place == "processes":
        logs = run_in_processes(program, folder)
    elif place == "simulator":
        logs = run_in_threads(program, folder, options, SimulatedJobs(program.seed).serve)
    else:
        logs = run_in_threads(program, folder, options)
    return Run(program, logs, folder)


def findings_of(run: Run) -> list[Finding]:
    """Return what is wrong with a run.

    Values that the model cannot compute are compared with a run key by key, and with one without lossless pulls.
    """
    findings = check(run)
    if not predict(run.program).is_exact:
        findings += compare_with_key_by_key(run)
        if run.program.has_lossless_pulls:
            findings += compare(run, run_with_plain_pulls(run), "plain pulls")
    return sorted(findings, key=lambda finding: finding.step)
