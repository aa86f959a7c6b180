"""Each built-in codec gives the values, residuals and checkpoints that 0.9.0 gave."""

from __future__ import annotations

import json

import pytest

from kvstore.compression.codec import CompressionType
from tests.random_programs.checks import check, digests, report
from tests.random_programs.recorded import DEPENDS_ON_MACHINE, FIXTURE, SEEDS, SETTINGS, program_of
from tests.random_programs.running import findings_of, run_program

RECORDED = json.loads(FIXTURE.read_text())
QUICK = {"none", "2bit", "2bit, fixed threshold", "auto"}


def cases(names):
    marks = {name: () if name in QUICK else pytest.mark.slow for name in names}
    return [pytest.param(name, number, marks=marks[name]) for name in sorted(names) for number in SEEDS]


def test_the_record_is_of_the_release_and_has_every_codec():
    assert RECORDED["release"] == "0.9.0"
    assert {codec.value for codec in CompressionType} <= SETTINGS.keys()


@pytest.mark.parametrize(("name", "number"), cases(SETTINGS.keys() - DEPENDS_ON_MACHINE))
def test_a_codec_gives_the_recorded_bits(name, number, tmp_path):
    run = run_program(program_of(name, number), tmp_path)
    findings = check(run)
    assert not findings, report(run.program, findings)

    found, recorded = digests(run), RECORDED["programs"][f"{name}, seed {number}"]
    assert found["program"] == recorded["program"], "the generator has changed: see tests/random_programs/recorded.py"
    if found != recorded:  # digests cannot say where, but a run key by key may
        findings = findings_of(run)
    assert found == recorded, report(run.program, findings) if findings else "a run key by key has the same bits"


@pytest.mark.parametrize(("name", "number"), cases(DEPENDS_ON_MACHINE))
def test_a_codec_whose_bits_depend_on_the_machine_gives_those_of_a_run_key_by_key(name, number, tmp_path):
    run = run_program(program_of(name, number), tmp_path)
    findings = findings_of(run)
    assert not findings, report(run.program, findings)
