"""The stages of `.ci/run` together run all that it runs without arguments, and the workflows run every stage.

The script runs in a folder in which all that it calls only writes its arguments to a log.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import yaml

ROOT = Path(__file__).resolve().parents[1]
SLOW = "test --slow --durations 15"
GATE = "test --gate --durations 10"
REAL_CLOCK = "test --real-clock --durations 10"
WEEKLY = "newest-transformers"
STUB = """#!/bin/sh
line="$(echo "${0##*/}" "$@")"
echo "$line${GRADKV_VENV:+ in ${GRADKV_VENV##*/}}" >>"$LOG"
[ "$line" != "$FAILING" ]
"""
VENV_SH = """ROOT="$PWD" VENV="$PWD/.venv"
make_test_venv() { install "${VENV##*/}" quick; }
make_slow_test_venv() { install "${VENV##*/}" slow; }
make_venv() { install "${VENV##*/}" "$@"; }
_pip() { install "${VENV##*/}" "$@"; }
"""
STUBS = (
    "scripts/check", "scripts/test", "scripts/test-pythons", "scripts/with-fake-cuda", "bin/apt-get", "bin/install",
    "bin/micromamba", ".venv/bin/python", ".venv-newest/bin/python",
)  # fmt: skip


class Result(NamedTuple):
    code: int
    output: str
    calls: list[str]

    @property
    def checks(self) -> list[str]:
        """The calls that test something."""
        return [call for call in self.calls if call.startswith(("check", "test"))]


class Script:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        for name in STUBS:
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(STUB)
            (folder / name).chmod(0o755)
        (folder / "scripts/venv.sh").write_text(VENV_SH)
        shutil.copytree(ROOT / ".ci", folder / ".ci")

    def run(self, *arguments: str, failing: str = "") -> Result:
        (log := self.folder / "log").write_text("")
        variables = {"PATH": f"{self.folder / 'bin'}:{os.environ['PATH']}", "LOG": str(log), "FAILING": failing}
        done = subprocess.run(
            [self.folder / ".ci/run", *arguments], env=variables, capture_output=True, text=True, timeout=60
        )
        return Result(done.returncode, done.stdout + done.stderr, log.read_text().splitlines())

    def stages(self) -> list[str]:
        return self.run("--list").output.split()


@pytest.fixture
def script(tmp_path: Path) -> Script:
    return Script(tmp_path)


def workflow(name: str) -> dict[str, Any]:
    return yaml.load((ROOT / ".github/workflows" / name).read_text(), yaml.BaseLoader)  # others read `on` as True


def test_the_stages_run_what_the_whole_run_does(script: Script) -> None:
    whole, staged = script.run(), script.run(*script.stages())
    assert (whole.code, staged.code) == (0, 0)
    cuda = "test --cuda -n 0 --durations 10"
    assert sorted(whole.checks) == ["check", "test", cuda, REAL_CLOCK, SLOW, "test-pythons --wheel"]
    assert {SLOW if call.startswith(SLOW) else call for call in staged.checks} == {*whole.checks, GATE}
    assert whole.calls[-1] == REAL_CLOCK


def test_no_package_is_installed_while_the_slow_tests_run(script: Script) -> None:
    calls = script.run().calls
    assert calls.index("install .venv slow") < calls.index("install .venv release") < calls.index(SLOW)


@pytest.mark.parametrize("failing", ["", "check", "test", GATE])
def test_the_gate_runs_all_of_its_parts_and_fails_if_one_does(script: Script, failing: str) -> None:
    result = script.run("gate", failing=failing)
    assert sorted(result.checks) == ["check", "test", GATE]
    assert (result.code, result.output) == ((1, "FAILED: gate\n") if failing else (0, ""))


def test_each_file_of_tests_is_in_exactly_one_slow_stage(script: Script) -> None:
    def files_in(folders: list[str]) -> set[Path]:
        assert all((ROOT / folder).is_dir() for folder in folders), folders
        return {path for folder in folders for path in (ROOT / folder).rglob("test_*.py")}

    selected: list[Path] = []
    for call in script.run(*script.stages()).checks:
        if call.startswith(SLOW):
            words = call.removeprefix(SLOW).split()  # any other option, such as -k, is no folder and fails
            ignored = [word.removeprefix("--ignore=") for word in words if word.startswith("--ignore=")]
            given = [word for word in words if not word.startswith("--ignore=")]
            selected += files_in(given or ["tests"]) - files_in(ignored)
    assert sorted(selected) == sorted(files_in(["tests"]))


@pytest.mark.parametrize(
    ("stages", "failing", "named", "checks"),
    [
        ((), "test", "scripts/test", 6),
        ((), SLOW, "scripts/test --slow", 6),
        ((), REAL_CLOCK, "scripts/test --real-clock", 6),
        (("quick", "wheel"), "test", "quick", 2),
        (("check", "wheel"), "install .venv quick", "check", 1),
    ],
)
def test_a_failure_is_named_and_the_other_parts_still_run(
    script: Script, stages: tuple[str, ...], failing: str, named: str, checks: int
) -> None:
    result = script.run(*stages, failing=failing)
    assert (result.code, result.output, len(result.checks)) == (1, f"FAILED: {named}\n", checks)


@pytest.mark.parametrize("name", ["slow", "check quick", "", "--all"])
def test_an_unknown_stage_is_refused_before_any_runs(script: Script, name: str) -> None:
    message = f".ci/run: unknown stage '{name}'; allowed: {' '.join(script.stages())} check quick {WEEKLY}\n"
    assert script.run("check", name) == (2, message, [])


def test_the_newest_transformers_stay_in_their_own_environment(script: Script) -> None:
    result = script.run(WEEKLY, "check")
    assert [call for call in result.calls if call.startswith("install")] == [
        "install .venv-newest quick in .venv-newest",
        "install .venv-newest slow in .venv-newest",
        "install .venv-newest --upgrade transformers in .venv-newest",
        "install .venv quick",
    ]
    tests, check = result.checks
    assert tests.startswith("test --all tests/bindings/frameworks ") and tests.endswith(" in .venv-newest")
    assert check == "check"


def test_the_workflow_has_a_job_for_each_stage(script: Script) -> None:
    job = workflow("ci.yml")["jobs"]["stage"]
    assert job["strategy"]["matrix"] == {"stage": script.stages()}
    assert job["steps"][-1]["run"].endswith('.ci/run "$STAGE"')
    assert job["steps"][-1]["env"]["STAGE"] == "${{ matrix.stage }}"


def test_the_weekly_workflow_runs_the_weekly_stage() -> None:
    weekly = workflow("weekly.yml")
    assert weekly["on"].keys() == {"schedule", "workflow_dispatch"}
    assert weekly["jobs"]["stage"]["steps"][-1]["run"].endswith(f".ci/run {WEEKLY}")
