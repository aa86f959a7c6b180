"""Bare PyTorch loops on two machines of two GPUs over NCCL, from start to save and resume."""

from pathlib import Path

import pytest

from tests.bindings.frameworks.scenarios import assert_passes, scenarios_of
from tests.cuda.machines import under_launch, under_torchrun

pytestmark = pytest.mark.gpu

IN_ONE_GROUP = Path(__file__).with_name("loops_in_one_group.py")
THROUGH_ONE_PORT = Path(__file__).with_name("loops_through_one_port.py")


@scenarios_of(IN_ONE_GROUP)
def test_in_one_process_group(scenario, request, preloaded):
    def start(arguments, folder):
        under_torchrun(preloaded, arguments[0], folder, *arguments[1:])

    assert_passes(request, IN_ONE_GROUP, start, 4)


@scenarios_of(THROUGH_ONE_PORT)
def test_through_one_port(scenario, request, preloaded):
    assert_passes(request, THROUGH_ONE_PORT, lambda arguments, _: under_launch(preloaded, *arguments), 4)
