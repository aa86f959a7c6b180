"""Every version of the scaling rule repeats its recorded decisions bit for bit."""

import json
from pathlib import Path

import pytest

from tests.kvstore.local_steps.auto_scale.recorded_jobs import CHECKPOINTS, SEEDS, record

RECORD = [json.loads(line) for line in Path(__file__).with_name("recorded_jobs.jsonl").read_text().splitlines()]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("version", CHECKPOINTS)
def test_a_job_repeats_its_decisions(version, seed):
    assert record(version, seed) == [line for line in RECORD if (line["version"], line["seed"]) == (version, seed)]


@pytest.mark.parametrize("version", CHECKPOINTS)
def test_the_record_has_joins_departures_and_resumes_of_each_version(version):
    lines = [line for line in RECORD if line["version"] == version and line["saved"]]
    assert {line.get("then") for line in lines} == {None, "join", "leave", "resume"}
    assert {line["saved"][7] for line in lines} == {version}
