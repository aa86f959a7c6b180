"""The process groups that we make beside the user's NCCL group: their timeouts and their end."""

import json
import os
import re
from pathlib import Path
from unittest import mock

import pytest

from tests.cuda.machines import need_counters, under_torchrun

pytestmark = pytest.mark.gpu


@pytest.fixture(scope="module")
def outputs(preloaded, tmp_path_factory):
    program = Path(__file__).with_name("groups_job.py")
    with mock.patch.dict(os.environ, FAKE_CUDA_TRACE="1"):
        return under_torchrun(preloaded, program, tmp_path_factory.mktemp("groups"), exit_code=1)


@pytest.fixture
def reports(outputs):
    found = [re.search("^report (.*)", output, re.MULTILINE) for output in outputs]
    assert all(found), "\n".join(outputs)
    return [json.loads(match[1]) for match in found]


def test_every_group_has_the_users_timeout(reports):
    for report in reports:
        assert len(report["hours"]) >= 6 and set(report["hours"]) == {30}


def test_a_rank_that_exits_makes_no_collective_call(outputs):
    need_counters()
    for output in outputs:
        at_exit = output.partition("report ")[2]
        assert set(re.findall(r"nccl[A-Z]\w+", at_exit)) == {"ncclCommAbort"}, at_exit
