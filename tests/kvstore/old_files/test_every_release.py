"""Every released version has files of its own for the tests. The page on compatibility names their commits."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

import kvstore

ROOT = Path(__file__).resolve().parents[3]
VERSION = r"\d+\.\d+\.\d+"
RELEASED = sorted(
    {*re.findall(rf"^## ({VERSION})", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)} - {kvstore.__version__}
)
"""The current version may still be in development."""


def commits_of(version: str) -> list[str]:
    page = (ROOT / "docs/project/compatibility.md").read_text()
    rows = dict(re.findall(rf"^\| ({VERSION}) \|(.*)", page, re.MULTILINE))
    return re.findall(r"`(\w+)`", rows.get(version, ""))


def test_the_versions_of_the_changelog_are_found() -> None:
    assert {"0.1.0", "0.6.0"} <= {*RELEASED}


def number(version: str) -> tuple[int, ...]:
    return tuple(map(int, version.split(".")))


@pytest.mark.parametrize("version", [version for version in RELEASED if number(version) >= (0, 7, 0)])
def test_a_released_version_has_results_for_all_programs_that_it_had(version: str) -> None:
    records = {path: json.loads(path.read_text()) for path in ROOT.glob("tests/released/programs/*/results.json")}
    existing = [path for path, results in records.items() if min(map(number, results)) <= number(version)]
    assert existing and [path for path in existing if version not in records[path]] == []


@pytest.mark.parametrize("version", RELEASED)
def test_a_released_version_has_its_files(version: str) -> None:
    patterns = ["tests/kvstore/old_files/releases/{}/expected.json", "tests/resume/releases/{}.tar.xz"]
    if number(version) >= (0, 4, 0):  # the first whose machines keep their own files
        patterns.append("tests/resume/releases/two_machines/{}.tar.xz")
    if version == max(RELEASED, key=number):
        patterns.append("tests/resume/releases/upgrades/{}-trainer.tar.xz")
    paths = [pattern.format(commit) for commit in commits_of(version) for pattern in patterns]
    assert paths, f"docs/project/compatibility.md names no commit of {version}"
    assert [path for path in paths if not (ROOT / path).exists()] == []
