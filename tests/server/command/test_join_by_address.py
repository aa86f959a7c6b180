"""`gradkv join HOST:PORT`, which has the secret and no token."""

import re
import sys

import pytest
from click.testing import CliRunner

from kvstore.server.cli import cli
from tests.launched import TOKEN, Commands, finish_all, reserved_port

SECRET = {"KVSTORE_SECRET": "0123456789abcdef0123"}
PROGRAM = """
import os, kvstore
kv = kvstore.create("dist_sync")
print(kv.rank, "of", kv.num_workers, "with", os.environ["KVSTORE_CHECKPOINT_UPLOAD_RATE"])
kv.barrier()
"""


@pytest.mark.slow
def test_it_waits_for_the_first_machine_and_gets_its_settings():
    with reserved_port() as port, Commands() as commands:
        address = f"127.0.0.1:{port}"
        joiner = commands.join("", address, PROGRAM, KVSTORE_TIMEOUT="1", **SECRET)
        waiting = rf"waiting up to 900 s \(KVSTORE_JOIN_TIMEOUT\) for the first machine at {address}"
        joiner.expect(f"{waiting}.*The job may have finished")
        impatient = commands.join("", address, PROGRAM, KVSTORE_JOIN_TIMEOUT="2", **SECRET)
        assert "giving up after 2 s (KVSTORE_JOIN_TIMEOUT)" in impatient.finish(1)

        # The machine does not know the address at which the others reach it.
        options = f"-n 3 --remote-workers 2 --no-token --host 127.0.0.1:1 --port {port} --timeout 90".split()
        options += ["--env", "KVSTORE_CHECKPOINT_UPLOAD_RATE=7"]
        launcher = commands.start_launcher(options, [sys.executable, "-c", PROGRAM], **SECRET)
        launcher.expect("worker 1 .* has connected")
        refusal = commands.join("", address, PROGRAM, KVSTORE_SECRET="another-secret-0123456").finish(1)
        assert "cannot join" in refusal and "starting" not in refusal

        outputs = finish_all([launcher, joiner, commands.join("", address, PROGRAM, **SECRET)])
    assert all(f"{rank} of 3 with 7" in output for rank, output in enumerate(outputs))
    assert not re.search(f"{TOKEN}|{SECRET['KVSTORE_SECRET']}", "".join(outputs))


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("join 127.0.0.1:9 -- true", "needs KVSTORE_SECRET"),
        ("join 127.0.0.1:99999 -- true", "is not an address"),
        ("join ::1 -- true", "has no port"),
        ("join localhost -- true", "or pass HOST:PORT"),
        ("launch -n 2 --remote-workers 1 --no-token true", "--no-token needs KVSTORE_SECRET"),
    ],
)
def test_refusals(command, error):
    result = CliRunner().invoke(cli, command.split(), env={"KVSTORE_SECRET": None})
    assert result.exit_code == 2 and error in result.stderr
