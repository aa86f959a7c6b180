"""Adds the jobs of threads that test local steps to the gate, unless they are marked `costly`."""

from pathlib import Path

import pytest

FOLDERS = (
    "bindings/frameworks",
    "bindings/lightning",
    "bindings/torch/local_steps",
    "bindings/torch/saving",
    "kvstore/local_steps",
)


def may_have_jobs(path):
    """Return whether the rule applies to this file of tests."""
    return any(path.is_relative_to(Path(__file__).parents[1] / folder) for folder in FOLDERS)


def pytest_itemcollected(item):
    is_job_of_threads = "make_job" in item.fixturenames and "preloaded" not in item.fixturenames
    opts_out = any(map(item.get_closest_marker, ("costly", "real_clock")))
    if is_job_of_threads and not opts_out and may_have_jobs(item.path):
        item.add_marker(pytest.mark.gate)
