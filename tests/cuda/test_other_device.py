"""Tensors on another device than the process group supports. The scenarios are in other_device_job.py."""

from pathlib import Path

import pytest

from tests.bindings.frameworks.scenarios import assert_passes, scenarios_of
from tests.cuda.machines import under_launch, under_torchrun

pytestmark = pytest.mark.gpu

PROGRAM = Path(__file__).with_name("other_device_job.py")


@scenarios_of(PROGRAM)
def test_under_torchrun(scenario, request, preloaded):
    def start(arguments, folder):
        under_torchrun(preloaded, arguments[0], folder, *arguments[1:])

    assert_passes(request, PROGRAM, start, processes=4)


@pytest.mark.parametrize(
    "scenario", ["a_checkpoint_of_a_model_that_was_moved_to_the_cpu", "a_checkpoint_under_the_cpu_offload_of_fsdp2"]
)
def test_under_launch(scenario, request, preloaded):
    assert_passes(request, PROGRAM, lambda arguments, folder: under_launch(preloaded, *arguments), processes=4)
