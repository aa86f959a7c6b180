"""Whole jobs of local steps repeat their recorded samples, learning rates, weights and checkpoints.

These records hold on any processor, so they allow for rounding. `__main__.py` compares two commits bit for bit.
"""

import json
import os
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.recorded_jobs.jobs import JOBS, record
from tests.recorded_jobs.records import KEEP_IN, STORED, differences, without_bits

ROUNDING = 1e-4
"""Other vector instructions have moved a value by less than 1e-6."""
QUANTIZATION = 0.05
"""With a codec, such a difference can move an element to the next level."""


def stored(name):
    return json.loads((STORED / f"{name}.json").read_text())


@pytest.mark.slow
@pytest.mark.skipif(
    not (find_spec("peft") and find_spec("lightning")), reason="pip install '.[huggingface,lightning]' in a clone"
)
@pytest.mark.parametrize("name", JOBS)
def test_a_job_repeats_its_record(name, preloaded, tmp_path):
    found = record(JOBS[name], preloaded, tmp_path)
    if KEEP_IN in os.environ:
        Path(os.environ[KEEP_IN], f"{name}.json").write_text(json.dumps(found))

    tolerance = QUANTIZATION if JOBS[name].is_compressed else ROUNDING
    assert differences(stored(name), without_bits(found), tolerance)[:10] == []


def test_each_record_has_a_job():
    assert {path.stem for path in STORED.iterdir()} == set(JOBS)


@pytest.mark.parametrize("name", [name for name, job in JOBS.items() if job.event not in (None, "group")])
def test_the_record_shows_the_jobs_event(name):
    """A machine that joins or continues begins in the middle of the job, and an interrupted job has checkpoints."""
    lines = stored(name)
    attempt = 0 if JOBS[name].event == "join" else 1
    assert lines[f"attempt {attempt}, machine 1, rank 0, line 0"]["step"] > 0
    assert JOBS[name].event == "join" or any(line.get("arrays") for line in lines.values())


@pytest.mark.parametrize(
    ("found", "tolerance", "count"),
    [
        ({"weights": 1.00001, "batches": [[3, 4]]}, ROUNDING, 0),
        ({"weights": 1.00001, "batches": [[3, 4]]}, 0.0, 1),
        ({"weights": 1.0, "batches": [[4, 3]]}, 1.0, 2),
        ({"weights": 1.0, "batches": [[3]], "rate": 0.1}, 1.0, 2),
        ({"weights": float("nan"), "batches": [[3, 4]]}, 1.0, 1),
    ],
)
def test_only_floats_may_differ_and_only_by_the_tolerance(found, tolerance, count):
    assert len(differences({"weights": 1.0, "batches": [[3, 4]]}, found, tolerance)) == count
