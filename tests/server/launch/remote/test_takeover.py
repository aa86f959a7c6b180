import shlex
from pathlib import Path

import pytest

from kvstore.checkpoint.periodic import PeriodicCheckpoint
from kvstore.config import read_config
from kvstore.local_steps.launch_options import encode_options
from kvstore.server.launch.remote.takeover import takeover_command

JOB = {
    "DMLC_PS_ROOT_URI": "203.0.113.7", "DMLC_PS_ROOT_PORT": "9091", "DMLC_NUM_WORKER": "8", "DMLC_NUM_SERVER": "1",
    "KVSTORE_SECRET": "0123456789abcdef", "KVSTORE_JOIN_TIMEOUT": "900", "KVSTORE_CHECKPOINT_DIR": "/first/saved",
}  # fmt: skip
ELASTIC = {"KVSTORE_MAX_WORKERS": "8", "KVSTORE_MIN_WORKERS": "1", "KVSTORE_INITIAL_WORKERS": "4"}
COPY = PeriodicCheckpoint(Path("/my state/training-0"), 7, "0123abcd", 1)
REST = "--port 9091 --resume '/my state/training-0' --checkpoint-dir saved-0123abcd"


def command(**variables):
    return takeover_command(read_config(JOB | variables), JOB | variables, ["python", "a b.py"], COPY, survivors=6)


@pytest.mark.parametrize(
    ("variables", "size"),
    [
        (ELASTIC, "-n 1 --max-workers 8"),
        (ELASTIC | {"KVSTORE_MIN_WORKERS": "3"}, "-n 3 --remote-workers 2 --max-workers 8 --min-workers 3"),
        ({}, "-n 6 --remote-workers 5"),
        ({"KVSTORE_MIN_WORKERS": "7"}, "-n 6 --remote-workers 5 --min-workers 6"),
    ],
)
def test_the_job_starts_with_the_machines_that_it_needs(variables, size):
    assert command(**variables) == f"gradkv launch {size} {REST} -- python 'a b.py'"


def test_it_has_the_settings_of_the_job_and_none_of_the_machine():
    printed = command(KVSTORE_DEAD_AFTER="8", KVSTORE_JOIN_TIMEOUT="60", KVSTORE_IMPORT="code", KVSTORE_TRACE="file")
    assert f"{REST} --env KVSTORE_DEAD_AFTER=8 --env KVSTORE_JOIN_TIMEOUT=60 -- " in printed


@pytest.mark.parametrize("options", [[], ["sync_every=auto", "outer_lr=none", 'compression_params={"type": "qsgd"}']])
def test_the_options_of_local_steps_read_back(options):
    words = shlex.split(command(KVSTORE_LOCAL_STEPS=encode_options(options)))
    given = [words[place + 1] for place, word in enumerate(words) if word == "--local-steps-option"]
    assert "--local-steps" in words and encode_options(given) == encode_options(options)


def test_checkpoints_stay_on_a_shared_mount():
    variables = JOB | {"KVSTORE_CHECKPOINT_UPLOAD_RATE": "5"}
    printed = takeover_command(read_config(variables), variables, ["train"], COPY, 6, has_shared_mount=True)
    assert "--checkpoint-dir /first/saved/takeover-0123abcd --env KVSTORE_CHECKPOINT_UPLOAD_RATE=5 " in printed
    assert "UPLOAD_RATE" not in command(**variables)


def test_a_machine_that_has_joined_by_address_prints_no_token():
    assert " --no-token -- " in takeover_command(read_config(JOB), JOB, ["train"], COPY, 6, hides_token=True)
