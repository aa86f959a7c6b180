"""The plugins for skips and failures, in runs of pytest on a small suite."""

import os
import subprocess
import sys

import pytest

from tests.plugins import failures, skips

pytestmark = pytest.mark.slow

SUITE = {
    "test_broken.py": "raise ValueError",
    "test_absent.py": "import pytest; pytest.importorskip('no_such_package')",
    "test_cases.py": """
import os, pytest

@pytest.fixture
def bad_teardown():
    yield
    raise ValueError

def test_teardown(bad_teardown): pass

@pytest.mark.parametrize("text", ["right", "a b::[*]"])
def test_text(text): assert text == "right"

def test_children_do_not_record(): assert "GRADKV_TEST_FAILURES" not in os.environ

def test_expected_skip(): pytest.skip("this kernel has no IPv6")

def test_skip(): pytest.skip("no compiler")

@pytest.mark.skipif(True, reason="no root")
def test_skip_mark(): pass

@pytest.mark.xfail
def test_known_failure(): raise ValueError
""",
}
FAILED = {"test_broken.py", "test_cases.py::test_teardown", "test_cases.py::test_text[a b::[*]]"}
SKIPPED = {"test_absent.py", "test_cases.py::test_skip", "test_cases.py::test_skip_mark"}


def run_suite(folder, *arguments, ci=""):
    """Return the recorded names and the output of a run that has to fail."""
    for name, text in SUITE.items():
        (folder / name).write_text(text)
    record = folder / "failed/cpu"
    variables = os.environ | {"CI": ci, failures.VARIABLE: str(record), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    plugins = [f"-p{name}" for name in ("xdist.plugin", failures.__name__, skips.__name__)]
    command = [sys.executable, "-m", "pytest", *plugins, "--continue-on-collection-errors", *arguments]
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, timeout=200)
    assert done.returncode == 1, done.stdout + done.stderr
    names = set(record.read_text().splitlines())
    record.unlink()
    return names, done.stdout


def test_the_recorded_names_select_the_failed_tests(tmp_path):
    assert run_suite(tmp_path)[0] == FAILED
    names, output = run_suite(tmp_path, *FAILED)
    assert names == FAILED and "collected 2 items / 1 error" in output


@pytest.mark.parametrize("processes", ["0", "2"])
def test_an_unexpected_skip_fails_in_ci(processes, tmp_path):
    names, output = run_suite(tmp_path, "-n", processes, ci="true")
    assert names == FAILED | SKIPPED
    assert "unexpected skip in CI: no root" in output and "1 skipped, 1 xfailed" in output


def test_this_suite_has_the_plugins(pytestconfig):
    assert {failures, skips} <= pytestconfig.pluginmanager.get_plugins()
