"""Whole jobs, compared with the same command on one machine. A seed draws each; see `draw.py`.

GRADKV_DRAWS=1-100 scripts/test --slow tests/whole_job --dist worksteal
"""

import os
import shutil
import tempfile
from pathlib import Path

import pytest

from scripts.tools.soak import parse_seeds
from tests.scripts.test_network import needs_root
from tests.whole_job.comparison import Comparison
from tests.whole_job.draw import AVERAGES, BATCHES, CHANGES, LENGTHS, LOOPS, RESUMES, STARTS, TAKEOVERS, draw
from tests.whole_job.runs import run_alone, run_job

pytestmark = pytest.mark.slow

IN_CI = "3 17 20 27 41 44 48 52 62 71 254 602 3038 29464 83676 92419 393576"


@needs_root
@pytest.mark.parametrize("number", parse_seeds(tuple(os.environ.get("GRADKV_DRAWS", IN_CI).split())))
def test_a_job_trains_what_one_machine_would(number, preloaded):
    folder = Path(tempfile.mkdtemp(prefix=f"draw-{number}-"))  # `tmp_path` is too long for the sockets of a loader
    drawn = draw(number)
    try:
        alone = run_alone(drawn.command, folder / "alone", preloaded)
        job = run_job(drawn, alone, folder / "alone", folder / "job", preloaded)
        if differences := Comparison(drawn, alone, job).differences():
            raise AssertionError("\n".join(differences))
    except AssertionError as error:
        error.add_note(f"{drawn}\nThe machines' disks and output are in {folder}")
        raise
    shutil.rmtree(folder)


def test_the_draws_of_ci_have_every_loop_start_event_and_change():
    draws = list(map(draw, parse_seeds(tuple(IN_CI.split()))))
    events = [event for one in draws for event in one.events]
    assert {one.command.loop for one in draws} == set(LOOPS)
    assert {one.start for one in draws} == set(STARTS)
    assert {event.kind for event in events} == {"join", "leave", "preempt", "resume", "reload", *TAKEOVERS}
    assert {event.change for event in events} == set(CHANGES)
    assert {one.command.may_divide for one in draws} == {True, False}
    pinned = [{event.kind for event in one.events} for one in draws if one.command.is_pinned]
    assert pinned == [{"join", "preempt", "resume"}] * 2


def test_the_draws_of_ci_have_every_part_of_a_shape():
    draws = list(map(draw, parse_seeds(tuple(IN_CI.split()))))
    assert {one.command.loop for one in draws if not one.command.shape} == set(LOOPS)
    assert {one.command.may_divide for one in draws if one.command.estimates} == {True, False}
    shapes = [one.command.shape for one in draws if one.command.shape]
    choices = {"batches": BATCHES, "length": LENGTHS, "resume": RESUMES, "average": AVERAGES}
    for name in shapes[0].__struct_fields__:
        assert {getattr(shape, name) for shape in shapes} == set(choices.get(name, (True, False))), name
