"""The scheduler fails a launched job whose `DistributedOptimizer`s get the same batches, however short it is."""

import pytest

from kvstore.config import ALLOW_SAME_BATCHES
from tests.launched import Commands

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")
pytestmark = pytest.mark.slow

SCRIPT = """
import os, sys, torch
from kvstore.bindings.torch import DistributedOptimizer

model = torch.nn.Linear(16, 4)
optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, "dist_sync")
torch.manual_seed(int(os.environ["DMLC_WORKER_ID"]) if sys.argv[1] == "own" else 0)
for _ in range(4):
    optimizer.zero_grad()
    model(torch.randn(8, 16)).square().mean().backward()
    optimizer.step()
"""


@pytest.mark.parametrize("batches", ["same", "own"])
def test_only_a_job_with_the_same_batches_fails(batches, preloaded, monkeypatch, tmp_path):
    monkeypatch.delenv(ALLOW_SAME_BATCHES)
    monkeypatch.chdir(tmp_path)
    (script := tmp_path / "train.py").write_text(SCRIPT)
    with Commands() as commands:
        launcher = commands.start_launcher(["-n", "2"], [*preloaded, script, batches])
        has_failed = launcher.wait() != 0
    assert has_failed == ("workers 0, 1 sent identical updates" in launcher.printed) == (batches == "same"), (
        launcher.printed
    )
