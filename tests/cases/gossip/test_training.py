"""Training by gossip, all workers in one process: the script that makes the table of docs/measured/gossip.md."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(find_spec("sklearn") is None, reason="scikit-learn is not installed"),
]
SCRIPT = Path(__file__).resolve().parents[3] / "scripts" / "accuracy" / "gossip.py"
ROUNDS = "3000"


def train(*options: str) -> dict[str, tuple[float, float, float]]:
    """By exchange: accuracy of the mean model and of workers' own, MB per worker."""
    command = [sys.executable, str(SCRIPT), "--data", "digits", *options]
    one_thread = {**os.environ, "OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}
    result = subprocess.run(command, env=one_thread, capture_output=True, text=True, timeout=1200, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    rows = [line.strip("| ").split(" | ")[2:6] for line in result.stdout.splitlines() if line.startswith("|")]
    return {name: (float(mean.split(" ±")[0]), float(per_worker), float(size)) for name, mean, per_worker, size in rows}


def test_mean_model_is_as_good_as_synchronous_sgd_for_an_eightieth_of_the_traffic() -> None:
    exchanges = ("--exchange", "synchronous SGD", "--exchange", "gossip, c = 100")
    found = train("--seeds", "2", "--rounds", ROUNDS, "--dealt", "alike", *exchanges)
    (synchronous, _, all_bytes), (gossip, _, some_bytes) = found["synchronous SGD"], found["gossip, c = 100"]
    assert gossip >= synchronous - 1 > 90
    assert 0 < some_bytes <= all_bytes / 80


def test_exchanges_let_workers_learn_classes_that_they_never_see() -> None:
    exchanges = ("--exchange", "gossip, c = 10", "--exchange", "no exchange")
    found = train("--rounds", "300", "--dealt", "two classes each", *exchanges)
    assert found["gossip, c = 10"][0] > 90 > 65 > found["no exchange"][0]
    assert found["gossip, c = 10"][1] > 60 > 35 > found["no exchange"][1]
