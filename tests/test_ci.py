"""The stages of `.ci/run` together run all that it runs without arguments, and the workflows run every stage.

The script runs in a folder in which all that it calls only writes its arguments to a log.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tomllib
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import yaml
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).resolve().parents[1]
SLOW = "test --slow --durations 15"
GATE = "test --gate --durations 10"
REAL_CLOCK = "test --real-clock --durations 10"
RERUN = "-n 0 --continue-on-collection-errors"
WEEKLY = "newest-transformers"
STUB = """#!/bin/sh
line="$(echo "${0##*/}" "$@")"
echo "$line${GRADKV_VENV:+ in ${GRADKV_VENV##*/}}" >>"$LOG"
echo "$GRADKV_CONSTRAINTS" >>"$LOG.constraints"
case "$line" in test | "test "*) echo "${GRADKV_TEST_DURATIONS#"$PWD"/}" >>"$LOG.durations" ;; esac
case "$line" in $FAILING) ;; *) exit 0 ;; esac
[ -z "$TESTS" ] || { mkdir -p "${GRADKV_TEST_FAILURES%/*}" && echo "$TESTS" >>"$GRADKV_TEST_FAILURES"; }
exit "$CODE"
"""
VENV_SH = """ROOT="$PWD" VENV="$PWD/.venv"
make_test_venv() { install "${VENV##*/}" quick; }
make_slow_test_venv() { install "${VENV##*/}" slow; }
make_venv() { install "${VENV##*/}" "$@"; }
_pip() { install "${VENV##*/}" "$@"; }
_find_python() { echo .venv/bin/python; }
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
        (folder / ".ci").mkdir()
        shutil.copy(ROOT / ".ci/run", folder / ".ci")

    def run(self, *arguments: str, failing: str = "", tests: str = "", code: int = 1) -> Result:
        """Run the script. The calls that match the pattern `failing` record `tests` as failed, and exit with `code`."""
        (log := self.folder / "log").write_text("")
        variables = {"PATH": f"{self.folder / 'bin'}:{os.environ['PATH']}", "LOG": str(log), "FAILING": failing}
        variables |= {"TESTS": tests, "CODE": str(code)}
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
    cuda, cupy = (f"test {option} -n 0 --durations 10" for option in ("--cuda", "--cupy"))
    assert sorted(whole.checks) == ["check", "test", cuda, cupy, REAL_CLOCK, SLOW, "test-pythons --wheel"]
    assert {SLOW if call.startswith(SLOW) else call for call in staged.checks} == {*whole.checks, GATE}
    assert whole.calls[-2:] == [REAL_CLOCK, f"python scripts/tools/durations.py {script.folder}/.ci/durations"]


def test_a_run_stores_the_durations_of_its_own_stages_even_if_they_fail(script: Script) -> None:
    def timed_stages() -> list[str]:
        return [line.split("\t")[0] for line in (script.folder / ".ci/durations/stages.tsv").read_text().splitlines()]

    with_tests = ["cuda", "cupy", "quick", "real-clock", "slow"]
    script.run(failing="test*")
    assert {*with_tests, "check", "wheel", "install-quick", "install-slow"} <= set(timed_stages())
    folders = (script.folder / "log.durations").read_text().split()
    assert sorted(folders) == [f".ci/durations/{stage}" for stage in with_tests]

    assert script.run("check", "quick", failing="install*").calls[-1].startswith("python scripts/tools/durations.py")
    assert timed_stages() == ["check", "quick"]


def test_a_failed_installation_ends_the_whole_run(script: Script) -> None:
    result = script.run(failing="install .venv slow")
    assert (result.code, sorted(result.checks)) == (1, ["check", "test"])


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
        ((), "test", "scripts/test", 7),
        ((), SLOW, "scripts/test --slow", 7),
        ((), REAL_CLOCK, "scripts/test --real-clock", 7),
        ((), "test --cupy*", "scripts/test --cupy", 7),
        (("cuda",), "test --cuda*", "cuda", 2),
        (("cuda",), "test --cupy*", "cuda", 2),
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


def test_the_failed_tests_run_again_only_on_request_until_they_pass(script: Script) -> None:
    first = script.run(failing="test --*", tests="a.py::one\nb.py")
    assert len(first.checks) == 7 and first.output.endswith("again: .ci/run failed\n")
    second = script.run("failed", failing="test --cuda*", tests="b.py::two")
    assert second.code == 1
    assert second.checks == [f"test {option} {RERUN} a.py::one b.py" for option in ("--all", "--cuda", "--cupy")]
    assert script.run("failed") == (0, "", [f"test --cuda {RERUN} b.py::two"])
    last = script.run("failed")
    assert (last.code, last.calls) == (0, []) and last.output.startswith("No failed test is on record")


@pytest.mark.parametrize(("code", "tests"), [(2, "a.py"), (4, "a.py"), (1, "")], ids=["interrupt", "usage", "install"])
def test_an_incomplete_rerun_keeps_the_record(script: Script, code: int, tests: str) -> None:
    script.run("quick", failing="test", tests="a.py\nb.py")
    assert script.run("failed", failing="test*", tests=tests, code=code).code == 1
    assert script.run("failed").checks == [f"test --all {RERUN} a.py b.py"]


def test_the_weekly_failures_run_again_in_their_environment(script: Script) -> None:
    script.run(WEEKLY, failing="test*", tests="a.py")
    assert script.run("failed").checks == [f"test --all {RERUN} a.py in .venv-newest"]


@pytest.mark.parametrize("stages", [(), ("quick",)])
def test_a_run_replaces_the_record(script: Script, stages: tuple[str, ...]) -> None:
    script.run("quick", "cuda", failing="test*", tests="a.py")
    script.run(*stages, failing="test", tests="b.py")
    assert script.run("failed").checks == [f"test --all {RERUN} b.py"]


def test_only_the_weekly_stage_ignores_the_constraints(script: Script) -> None:
    log = script.folder / "log.constraints"
    script.run()
    script.run(*script.stages())
    assert set(log.read_text().splitlines()) == {str(script.folder / ".ci/constraints.txt")}
    log.unlink()
    calls = zip(script.run(WEEKLY).calls, log.read_text().splitlines(), strict=True)
    assert {constraints for call, constraints in calls if call.startswith(("install", "test"))} == {""}


def test_uv_and_pip_get_the_constraints_and_install_again_after_a_change(tmp_path: Path) -> None:
    (tmp_path / "bin").mkdir()
    for name, code in (("uv", 1), ("python", 0), ("pip", 0)):  # pip takes over if uv fails
        (tmp_path / "bin" / name).write_text(f'#!/bin/sh\necho "$@" >>"$GRADKV_VENV/log"\nexit {code}\n')
        (tmp_path / "bin" / name).chmod(0o755)
    file, log = tmp_path / "constraints.txt", tmp_path / "log"

    def install(constraints: str) -> list[bool]:
        """Return, for each call of an installer, whether it got the file."""
        file.write_text(constraints)
        log.write_text("")
        variables = os.environ | {"GRADKV_VENV": str(tmp_path), "GRADKV_CONSTRAINTS": str(file) if constraints else ""}
        command = ["bash", "-euc", "source scripts/venv.sh; make_venv test"]
        subprocess.run(command, cwd=ROOT, env=variables, check=True, timeout=60)
        return [f"--constraint {file} " in line for line in log.read_text().splitlines() if "install" in line]

    assert install("") == [False, False]
    assert install("numpy==1") == [True, True]
    assert install("numpy==1") == install("") == []
    assert install("numpy==2") == [True, True]


def test_an_environment_with_an_old_python_is_refused_and_kept(tmp_path: Path) -> None:
    (tmp_path / "bin").mkdir()
    for name in ("python", "pip", "own-tool"):
        (tmp_path / "bin" / name).write_text("#!/bin/sh\nexit 1\n")
        (tmp_path / "bin" / name).chmod(0o755)

    command = ["bash", "-euc", "source scripts/venv.sh; make_venv test"]
    variables = os.environ | {"GRADKV_VENV": str(tmp_path)}
    done = subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 1 and "needs Python 3.14 or later. Delete it" in done.stderr
    assert (tmp_path / "bin" / "own-tool").exists()


def test_the_constraints_pin_every_requirement_that_ci_installs() -> None:
    lines = [line for line in (ROOT / ".ci/constraints.txt").read_text().splitlines() if not line.startswith("#")]
    assert [line for line in lines if not re.fullmatch(r"[a-z0-9-]+==[\w.]+", line)] == []
    pinned = dict(line.split("==") for line in lines)
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    scripts = (ROOT / "scripts/venv.sh").read_text() + (ROOT / ".ci/run").read_text()
    extras = " ".join(re.findall(r"^ +(?:timed \S+ )?make_venv ([\w -]+)", scripts, re.MULTILINE)).split()
    assert {"test", "trl", "release"} <= {*extras}
    texts = [*project["dependencies"], *(text for extra in extras for text in project["optional-dependencies"][extra])]
    for requirement in map(Requirement, texts):
        if (name := canonicalize_name(requirement.name)) != "torch":  # scripts/venv.sh pins its two builds
            assert name in pinned and pinned[name] in requirement.specifier, f"{requirement}: run scripts/pin"


@pytest.mark.parametrize("name", ["ci.yml", "weekly.yml"])
def test_the_workflows_have_micromamba_and_pass_ci_through_sudo(name: str) -> None:
    *setup, run, _ = workflow(name)["jobs"]["stage"]["steps"]
    assert any("setup-micromamba" in step["uses"] for step in setup)
    assert run["run"].startswith('sudo env CI=true PATH="$PATH" ')


@pytest.mark.parametrize("name", ["ci.yml", "weekly.yml"])
def test_the_workflows_keep_the_durations_of_failed_runs_too(name: str) -> None:
    upload = workflow(name)["jobs"]["stage"]["steps"][-1]
    assert upload["uses"].startswith("actions/upload-artifact@")
    assert (upload["if"], upload["with"]["path"]) == ("${{ !cancelled() }}", ".ci/durations/")


def test_the_workflow_has_a_job_for_each_stage(script: Script) -> None:
    job = workflow("ci.yml")["jobs"]["stage"]
    assert job["strategy"]["matrix"] == {"stage": script.stages()}
    assert job["steps"][-2]["run"].endswith('.ci/run "$STAGE"')
    assert job["steps"][-2]["env"]["STAGE"] == "${{ matrix.stage }}"


def test_the_weekly_workflow_runs_the_weekly_stage() -> None:
    weekly = workflow("weekly.yml")
    assert weekly["on"].keys() == {"schedule", "workflow_dispatch"}
    assert weekly["jobs"]["stage"]["steps"][-2]["run"].endswith(f".ci/run {WEEKLY}")
