"""The arithmetic of `scripts/bench/wan.py`."""

import pytest
from click.testing import CliRunner

from scripts.bench.network import PROFILES
from scripts.bench.wan import Figures, Job, figures, limit, main


def test_an_exchange_ends_with_the_last_worker_and_excludes_the_pause():
    first = [(0, 0), (6, 500), (19, 600), (22, 700), (26, 800), (37, 900)]
    second = [(1, 0), (5, 100), (18, 200), (23, 400), (28, 600), (36, 800)]
    assert figures([first, second], pause=2) == Figures(seconds=3, start_up=5, sent=200)


@pytest.mark.parametrize(
    ("profile", "workers", "launch", "seconds"),
    [("ocean", 2, False, 0.40), ("home", 2, True, 1.30), ("ocean", 4, False, 0.53), ("ocean", 4, True, 0.90)],
)
def test_the_limit_is_that_of_the_busiest_link(profile, workers, launch, seconds):
    assert limit(Job("local", 4, workers, launch=launch), PROFILES[profile]) == pytest.approx(seconds, abs=0.006)


def test_ddp_is_refused_behind_nat():
    refused = CliRunner().invoke(main, ["exchange", "ocean", "--launch", "--only", "hook"])
    assert refused.exit_code == 2 and "--launch cannot run hook" in refused.output
