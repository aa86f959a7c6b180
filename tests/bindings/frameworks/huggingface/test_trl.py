"""Runs the job with TRL's trainers."""

from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.bindings.frameworks.scenarios import assert_passes, scenarios_of
from tests.launched import run_ranks

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not find_spec("trl"), reason="pip install trl")]

JOB = Path(__file__).with_name("trl_job.py")


@scenarios_of(JOB)
def test_trl(scenario, request, preloaded, monkeypatch):
    for name in (
        "HF_HUB_OFFLINE",
        "HF_HUB_DISABLE_TELEMETRY",
        "CI",
    ):  # TRL reads CI, also if the hub is imported already
        monkeypatch.setenv(name, "1")
    assert_passes(request, JOB, lambda arguments, folder: run_ranks([*preloaded, *arguments], folder, 3, 600), 3)
