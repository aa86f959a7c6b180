"""accelerate loops that count or seed for themselves stay right in a job of processes. `own_loop_job.py` has them."""

from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.launched import TIMINGS, run_program

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not find_spec("accelerate"), reason="it needs accelerate")]

COMMANDS = {
    "loader_length": "gradkv launch -n 2 -- python train.py",
    "step_limit": "torchrun --nproc-per-node 2 train.py",
    "seeds_by_rank": "torchrun --nproc-per-node 4 train.py",
}


@pytest.mark.parametrize("loop", COMMANDS)
def test_loop(loop, preloaded, tmp_path):
    program = Path(__file__).with_name("own_loop_job.py")
    run_program(COMMANDS[loop], program, preloaded, loop, folder=tmp_path, **TIMINGS)
