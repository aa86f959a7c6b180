"""Under torchrun, a job fails if the scheduler has refused it or it has fallen short, even if all scripts succeed."""

import sys

import pytest

from kvstore.config import ALLOW_SAME_BATCHES
from tests.launched import Commands, torchrun

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")
pytestmark = [pytest.mark.slow, pytest.mark.fresh_processes]

SCRIPT = """
import sys, numpy as np, kvstore
from kvstore.values.tally import Tally

kv = kvstore.create("dist_sync")
kv.refuse_identical_pushes()
random = np.random.default_rng(0 if sys.argv[1] == "same batches" else kv.rank)
kv.init("w", np.zeros(100, np.float32))
for _ in range(2):
    kv.pushpull("w", random.standard_normal(100, np.float32))
missed = 20 if sys.argv[1] == "short" else 0
kv.participation.tally = Tally("samples", 80, 80 - missed, missed, is_stopped=False)
"""


@pytest.mark.parametrize(
    ("case", "error"), [("same batches", "sent identical updates"), ("short", "has fallen short"), ("right", "")]
)
def test_torchrun_exits_with_the_verdict_of_the_job(case, error, monkeypatch, tmp_path):
    monkeypatch.delenv(ALLOW_SAME_BATCHES)
    (script := tmp_path / "train.py").write_text(SCRIPT)
    with Commands() as commands:
        output = commands.start(*torchrun([sys.executable], 2), script, case).finish(code=1 if error else 0)
    assert error in output
