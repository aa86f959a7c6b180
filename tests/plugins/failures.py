"""Records the failed tests in a file, from which `.ci/run failed` runs them again."""

import os
from pathlib import Path

VARIABLE = "GRADKV_TEST_FAILURES"
"""The variable with the path of that file."""


def pytest_configure(config):
    # Removed, so that neither the workers of xdist nor a pytest that a test starts write to the file.
    if path := os.environ.pop(VARIABLE, ""):
        config.pluginmanager.register(Recorder(Path(path).absolute(), config.rootpath))


class Recorder:
    """Appends each failure immediately, so that runs can share a file and a killed run leaves a record."""

    def __init__(self, path, root):
        self._path, self._root = path, root

    def pytest_runtest_logreport(self, report):
        if report.failed:
            self._append(report.nodeid)

    def pytest_collectreport(self, report):
        if report.failed and (self._root / report.fspath).exists():  # xdist also reports under its workers' names
            self._append(report.nodeid or "tests")

    def _append(self, name):
        self._path.parent.mkdir(parents=True, exist_ok=True)
        with self._path.open("a") as file:
            file.write(f"{name}\n")
