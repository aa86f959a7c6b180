"""The callbacks for Lightning. The scenarios are in the programs `*_job.py`."""

from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.bindings.frameworks.scenarios import assert_passes, scenarios_of
from tests.launched import run, run_ranks

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not find_spec("lightning"), reason="pip install '.[lightning]' in a clone"),
]
COMPRESSION, LOCAL_STEPS, ONE_PROCESS = (
    Path(__file__).with_name(f"{name}_job.py") for name in ("compression", "local_steps", "one_process")
)


@pytest.fixture
def two_ranks(preloaded, monkeypatch):
    monkeypatch.setenv("KVSTORE_TRANSPORT", "tcp")  # whose bytes the kernel counts
    return lambda arguments, folder: run_ranks([*preloaded, *arguments], folder, timeout=600)


@scenarios_of(COMPRESSION)
def test_compression(scenario, request, two_ranks):
    assert_passes(request, COMPRESSION, two_ranks)


@scenarios_of(LOCAL_STEPS)
def test_local_steps(scenario, request, two_ranks):
    assert_passes(request, LOCAL_STEPS, two_ranks)


@scenarios_of(ONE_PROCESS)
def test_pytorch_lightning(scenario, request, preloaded):
    assert_passes(request, ONE_PROCESS, lambda arguments, folder: run(*preloaded[1:], *arguments, folder=folder), 1)
