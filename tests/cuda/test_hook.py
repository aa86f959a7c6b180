"""`codec_hook` on GPUs: its results, and what it and a round of `LocalSteps` ask of the host."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from tests.cuda.machines import need_counters, under_torchrun

pytestmark = pytest.mark.gpu

SCRIPT = Path(__file__).parents[2] / "scripts/bench/device_counts.py"


def device_counts(preloaded, options):
    """Return the one row that the script prints with these options."""
    need_counters()
    environment = {name: value for name, value in os.environ.items() if name != "KVSTORE_KERNELS"}
    command = [*preloaded, SCRIPT, "--json", *options.split()]
    ran = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=400, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return json.loads(ran.stdout)


def test_gradients_are_encoded_on_their_device(preloaded, tmp_path):
    under_torchrun(preloaded, Path(__file__).with_name("hook_job.py"), tmp_path, machines=1, gpus=3)


@pytest.mark.parametrize("options", ["--gpus 1", "--gpus 8 --width 128"])
def test_a_bucket_takes_at_most_150_launches_and_4_waits(options, preloaded):
    """The first bucket has 25 MB. The second is small, but each of its eight rails has pieces."""
    counts = device_counts(preloaded, f"--only hook {options}")
    assert 0 < counts["launches"] <= 150
    assert 0 < counts["waits"] <= 4
    assert counts["bytes_to_host"] < counts["model_bytes"] / 12
    assert counts["bytes_to_device"] < counts["model_bytes"] / 3.5
    assert counts["pageable_bytes"] == 0


def test_two_stages_add_one_encoding_and_one_wait(preloaded):
    counts = device_counts(preloaded, "--only hook --machines 3 --gpus 2 --width 128")
    assert 0 < counts["launches"] <= 290
    assert 0 < counts["waits"] <= 4


def test_a_round_of_local_steps_copies_only_encoded_bytes(preloaded):
    counts = device_counts(preloaded, "--only local --gpus 2")
    assert counts["launches"] <= 260 + 520  # decorrelation takes about 40 for each shape of block
    # Two waits compare the global weights with the host's, and one counts the non-zero rows for decorrelation.
    # Another reads the sample from which `auto_scale` measures the direction.
    assert 0 < counts["waits"] <= 6 + 2 + 1 + 1
    assert counts["bytes_to_host"] < 1.24 * counts["model_bytes"] / 12  # the factors add 24 % for these shapes
    assert counts["bytes_to_device"] < counts["model_bytes"] / 7
