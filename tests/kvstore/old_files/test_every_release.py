"""Every release has stored files of its own, which the tests load and whose training they continue.

CONTRIBUTING.md has the commands that write them. Never write a release's files with later code.
"""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path

import pytest

import kvstore

TESTS = Path(__file__).resolve().parents[2]
COMMITS = {
    "0.1.0": ["b61c7b0", "cddf9ab", "294b827b"],
    "0.2.0": ["1f067417"],
    "0.3.0": ["170fa16"],
    "0.4.0": ["c137161"],
    "0.5.0": ["4894ca8"],
    "0.6.0": ["3a5377f"],
    "0.7.0": ["330f7f55"],
    "0.8.0": ["4f08a38d"],
    "0.9.0": ["6a4df027"],
    "0.10.0": ["9bd98216"],
}
"""The commits that wrote the files of each release, from the oldest to the newest."""
FILES = {
    "kvstore/old_files/releases/{}/expected.json": "0.1.0",
    "resume/releases/{}.tar.xz": "0.1.0",
    "resume/releases/two_machines/{}.tar.xz": "0.4.0",
    "resume/releases/upgrades/{}-accelerate.tar.xz": "0.7.0",
    "resume/releases/upgrades/{}-trainer.tar.xz": "0.8.0",
}
"""The path of each kind of file, and the first release that has it."""


def number(version: str) -> tuple[int, ...]:
    return tuple(map(int, version.split(".")))


def test_no_release_before_the_current_version_is_missing() -> None:
    """The current version may still be in development, so it needs no files."""
    versions = sorted(map(number, {"0.0.0", *COMMITS, kvstore.__version__}))
    for (major, minor, patch), following in pairwise(versions):
        successors = [(major, minor, patch + 1), (major, minor + 1, 0), (major + 1, 0, 0)]
        assert following in successors, f"COMMITS lacks the release after {major}.{minor}.{patch}"


@pytest.mark.parametrize("version", COMMITS)
def test_a_release_has_its_files(version: str) -> None:
    patterns = [pattern for pattern, first in FILES.items() if number(version) >= number(first)]
    paths = [pattern.format(commit) for commit in COMMITS[version] for pattern in patterns]
    assert paths and [path for path in paths if not (TESTS / path).exists()] == []
