"""A round of `LocalSteps` with a checkpoint directory and a registered AdamW moves its tensors in buckets."""

import json
import re
from pathlib import Path

import pytest

from tests.cuda.machines import need_counters, under_launch

pytestmark = pytest.mark.gpu


@pytest.mark.parametrize(("machines", "gpus"), [(3, 1), (1, 2)])
def test_waits_and_collectives_do_not_grow_with_the_number_of_tensors(machines, gpus, preloaded, tmp_path):
    """From three machines on, workers also look for NaN before a round."""
    need_counters()
    program = Path(__file__).with_name("round_counts_job.py")
    output = under_launch(preloaded, program, machines=machines, gpus=gpus, options=["--checkpoint-dir", tmp_path])
    by_process = [json.loads(found) for found in re.findall(r"counts (\[.*?\])", output)]
    assert len(by_process) == machines * gpus, output
    assert [many for _, many in by_process] == [few for few, _ in by_process]
