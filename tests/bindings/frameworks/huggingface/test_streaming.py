"""Runs the job that trains on a stream."""

from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.bindings.frameworks.scenarios import assert_passes, scenarios_of
from tests.launched import run_ranks

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not find_spec("trl"), reason="pip install trl")]

JOB = Path(__file__).with_name("stream_job.py")


@scenarios_of(JOB)
def test_stream(scenario, request, preloaded, monkeypatch):
    for name in ("HF_HUB_OFFLINE", "HF_HUB_DISABLE_TELEMETRY", "CI"):  # TRL reads CI
        monkeypatch.setenv(name, "1")
    assert_passes(request, JOB, lambda arguments, folder: run_ranks([*preloaded, *arguments], folder, 2, 600))
