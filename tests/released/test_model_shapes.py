"""On the shapes of real models, README's example pulls the same bits as in release 0.9.0.

`model_shapes.json` holds that release's digests. Record them again only if `model_shapes.py` has to change, and only
with that release. With its sources in OLD and this checkout in NEW, both absolute paths, run in an empty folder:

    PYTHONPATH=OLD python -m kvstore.server launch -n 4 -s 2 -- python NEW/tests/released/model_shapes.py
    cp digests.0.json NEW/tests/released/model_shapes.json
"""

import json
import sys
from pathlib import Path

import pytest

from tests.launched import run_program

pytestmark = pytest.mark.slow

PROGRAM = Path(__file__).with_name("model_shapes.py")


def test_every_worker_pulls_the_bits_of_the_release_in_every_round(tmp_path):
    recorded = json.loads(PROGRAM.with_suffix(".json").read_text())
    assert recorded["version"] == "0.9.0"

    run_program("kvstore-server launch -n 4 -s 2 -- python train.py", PROGRAM, [sys.executable], folder=tmp_path)

    for rank in range(4):
        pulled = json.loads((tmp_path / f"digests.{rank}.json").read_text())
        assert pulled["digests"] == recorded["digests"], f"rank {rank}"
