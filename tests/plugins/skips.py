"""Turns unexpected skips into failures if the variable `CI` is set. CI installs all that the tests need."""

import os

import pytest

IS_CI = bool(os.environ.get("CI"))  # read once, since some tests set it for TRL
EXPECTED = {
    "needs 12 GiB of free memory",
    "this kernel has no IPv6",
    "this system does not offer bbr",
    "this Python does not know the number",
}
"""The accepted reasons: properties of the machine that no installation step can change."""


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    return _fail_unexpected_skip((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report():
    return _fail_unexpected_skip((yield))


def _fail_unexpected_skip(report):
    if IS_CI and report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if reason not in EXPECTED:
            report.outcome = "failed"
            report.longrepr = (
                f"unexpected skip in CI: {reason}\nInstall what the test needs in .ci/run, mark the test `slow` if it "
                "needs a framework, or add the reason to EXPECTED in tests/plugins/skips.py"
            )
    return report
