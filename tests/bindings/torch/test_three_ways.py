"""The three PyTorch APIs of the quick start, with the default codec, in real jobs under torchrun."""

import json
from pathlib import Path

import pytest

from tests.launched import run


@pytest.mark.parametrize("way", ["hook", "optimizer", "local_steps"])
def test_workers_learn_from_each_other_and_end_with_identical_weights(way, preloaded, tmp_path):
    torchrun = [*preloaded[1:], "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2", "--no-python"]
    run(*torchrun, *preloaded, str(Path(__file__).with_name("three_ways.py")), way, str(tmp_path), kernels="auto")
    first, second = (json.loads((tmp_path / f"{rank}.json").read_text()) for rank in range(2))
    assert first["weights"] == second["weights"]
    assert first["error"] < 1e-4  # a worker alone stays at 0.5
