"""`DistributedOptimizer` on machines with several GPUs: it sums with NCCL where it can, and else in host memory."""

import os
from pathlib import Path
from unittest import mock

import pytest

from tests.bindings.frameworks.scenarios import assert_passes, scenarios_of
from tests.cuda.machines import under_torchrun, visible_devices
from tests.launched import free_port, run_program

pytestmark = pytest.mark.gpu
JOB = Path(__file__).with_name("optimizer_job.py")


@scenarios_of(JOB)
def test_with_nccl(scenario, request, preloaded):
    def start(arguments, folder):
        program, *rest = arguments
        under_torchrun(preloaded, program, folder, *rest)

    assert_passes(request, JOB, start, processes=4)


def test_under_launch_a_process_group_on_each_machine_turns_nccl_on(preloaded):
    line = "gradkv launch -n 3 --gpus-per-worker 1 -- python train.py"
    with mock.patch.dict(os.environ, CUDA_VISIBLE_DEVICES=",".join(visible_devices(3, 1))):
        run_program(line, JOB.with_name("optimizer_launched.py"), preloaded, str(free_port()))
