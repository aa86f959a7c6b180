"""Gradient compression in the frameworks under `gradkv launch` and `join`. one_port_job.py has the checks."""

from importlib.util import find_spec
from pathlib import Path

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from tests.bindings.torch.ddp.job.one_port import run_machines

pytestmark = pytest.mark.slow

PROGRAM = Path(__file__).with_name("one_port_job.py")


@pytest.mark.parametrize(
    ("framework", "package", "lone"),
    [("trainer", "transformers", 1), ("accelerate", "accelerate", None), ("lightning", "lightning", None)],
)
def test_machines_of_two_processes_and_of_one_train_one_model(framework, package, lone, preloaded, tmp_path):
    if find_spec(package) is None:
        pytest.skip(f"{package} is not installed: scripts/test installs it")
    run_machines(preloaded, PROGRAM, tmp_path, [2, lone], framework)
