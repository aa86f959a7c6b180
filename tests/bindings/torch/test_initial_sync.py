"""`wrap_in_ddp`. The scenarios are in initial_sync_job.py; those of the frameworks are in their own jobs."""

from pathlib import Path

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from tests.bindings.frameworks.scenarios import assert_passes, scenarios_of
from tests.launched import run_ranks

pytestmark = pytest.mark.slow

JOB = Path(__file__).with_name("initial_sync_job.py")


@scenarios_of(JOB)
def test_two_machines(scenario, request, preloaded):
    def start(arguments, folder):
        run_ranks([*preloaded, *arguments], folder, 4, variables=lambda rank: {"GROUP_RANK": rank // 2})

    assert_passes(request, JOB, start, 4)
