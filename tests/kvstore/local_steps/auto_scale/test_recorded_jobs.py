"""The scaling rule repeats its recorded decisions bit for bit."""

import json
from pathlib import Path

import pytest

from tests.kvstore.local_steps.auto_scale.recorded_jobs import SEEDS, record

RECORD = [json.loads(line) for line in Path(__file__).with_name("recorded_jobs.jsonl").read_text().splitlines()]


@pytest.mark.parametrize("seed", SEEDS)
def test_a_job_repeats_its_decisions(seed):
    assert record(seed) == [line for line in RECORD if line["seed"] == seed]


def test_the_record_has_joins_departures_and_resumes():
    assert {line.get("then") for line in RECORD if line["saved"]} == {None, "join", "leave", "resume"}
