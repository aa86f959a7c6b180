"""The harness for real jobs."""

import pytest

from tests.launched import run_ranks

pytestmark = pytest.mark.slow

OUTLIVES_RANK_0 = """
import os
import psutil
import torch.distributed as dist

store, rank, _ = next(dist.rendezvous("env://"))
if rank == 0:
    store.set("pid", str(os.getpid()))
    store.wait(["watching"])
else:
    first = psutil.Process(int(store.get("pid")))
    store.set("watching", "")
    first.wait(60)
    print("counted", store.add("counter", 1))
"""


def test_the_store_of_a_process_group_outlives_rank_0(preloaded, tmp_path):
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")
    _, second = run_ranks([*preloaded, "-c", OUTLIVES_RANK_0], tmp_path)
    assert "counted 1" in second
