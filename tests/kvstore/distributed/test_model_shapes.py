"""On the shapes of real models, each worker of README's example pulls the bits that plain NumPy computes."""

import hashlib
import json
import sys
from collections import defaultdict
from pathlib import Path

import numpy as np
import pytest

from tests.kvstore.distributed import model_shapes_job
from tests.kvstore.distributed.model_shapes_job import MODELS, gradient, initial_weight
from tests.launched import run_program

pytestmark = pytest.mark.slow

WORKERS = 4


def expected_digests():
    """Train one key at a time, with two bits for each gradient and SGD on their mean."""
    hashes = defaultdict(hashlib.sha256)
    for model, (shapes, rounds) in MODELS.items():
        for index, shape in enumerate(shapes):
            key = f"{model}.{index}"
            weight, residuals = initial_weight(key, shape, 0), np.zeros((WORKERS, *shape), np.float32)
            hashes[f"{model}, broadcast"].update(weight)

            for step in range(rounds):
                residuals += [gradient(key, weight, rank, step) for rank in range(WORKERS)]
                sent = (np.float32(residuals >= 0.5) - np.float32(residuals <= -0.5)) / 2
                residuals -= sent
                weight -= 0.1 * sent.mean(0)
                hashes[f"{model}, round {step}"].update(weight)
    return {call: hashed.hexdigest() for call, hashed in hashes.items()}


def test_every_worker_pulls_the_exact_values_in_every_round(tmp_path):
    command = f"kvstore-server launch -n {WORKERS} -s 2 -- python train.py"
    run_program(command, Path(model_shapes_job.__file__), [sys.executable], folder=tmp_path)

    pulled = [json.loads((tmp_path / f"digests.{rank}.json").read_text()) for rank in range(WORKERS)]
    assert pulled == [expected_digests()] * WORKERS
