"""What `scripts/test` runs without `--all`: the tests that are not marked `slow`, `real_clock` or `gpu`."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.conftest import NOT_QUICK

JOBS = {"make_job", "run_job", "by_hand", "end_of"}


def test_tests_with_jobs_are_not_quick(request: pytest.FixtureRequest) -> None:
    """The gate runs the cheap jobs of local steps after the quick tests: see plugins/gate.py."""
    for item in request.session.items:
        if JOBS & set(item.fixturenames):
            assert item.get_closest_marker("slow") or item.get_closest_marker("gpu"), item.nodeid


def test_files_that_need_an_optional_package_are_not_quick() -> None:
    """CI would never run them, since it installs the frameworks after the quick tests."""
    for path in Path(__file__).parent.rglob("test_*.py"):
        text = path.read_text()
        if re.search(r"^(\w+ = )?pytest\.importorskip\(", text, re.MULTILINE):
            assert NOT_QUICK.search(text), path
