"""`scripts/bench/overlap.py` runs a job on an emulated link, and prints a row for each delay."""

import re

import pytest

from tests.launched import run
from tests.scripts.test_network import needs_root

pytestmark = pytest.mark.slow

pytest.importorskip("torch")


@needs_root
def test_the_share_follows_from_the_lost_time():
    options = ["--profile", "near", "--millions", "4", "--sync-every", "6", "--step-seconds", "0.05", "--rounds", "1"]
    output = run("scripts/bench/overlap.py", *options, kernels="auto")
    ((lost, share),) = re.findall(r"\| auto \| [\d.]+ s \| ([\d.]+) s \| ([\d.]+) % \|", output)
    assert float(share) == pytest.approx(100 * 0.3 / (0.3 + float(lost)), abs=2)
