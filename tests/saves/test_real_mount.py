"""A job loses its machine and resumes from the bucket: SeaweedFS as the S3 server, under a real FUSE mount.

GRADKV_MOUNTS="cached slow-cached uncached slow-uncached s3fs" scripts/test --slow tests/saves/test_real_mount.py
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from scripts.bench.network import FIRST, Network, hosts, made
from tests.launched import GRADKV, ROOT
from tests.scripts.test_network import needs_root
from tests.server.command.stop.jobs import until

PATH = f"{ROOT / '.venv-s3/bin'}:{os.environ['PATH']}"
HAS_PROGRAMS = all(shutil.which(name, path=PATH) for name in ("weed", "rclone", "fusermount3"))
pytestmark = [
    pytest.mark.slow,
    pytest.mark.fresh_processes,
    needs_root,
    pytest.mark.skipif(not (HAS_PROGRAMS and Path("/dev/fuse").exists()), reason="needs FUSE, SeaweedFS and rclone"),
]

ENDPOINT, KEY = f"http://{FIRST}:8333", "only-for-this-test"
REMOTE = {"TYPE": "s3", "PROVIDER": "SeaweedFS", "ACCESS_KEY_ID": KEY, "SECRET_ACCESS_KEY": KEY, "ENDPOINT": ENDPOINT}
VARIABLES = {f"RCLONE_CONFIG_STORE_{name}": value for name, value in REMOTE.items()}
VARIABLES |= {"RCLONE_CONFIG": os.devnull, "AWSACCESSKEYID": KEY, "AWSSECRETACCESSKEY": KEY, "PATH": PATH}
RCLONE = "rclone mount store:jobs {mount} --cache-dir {mount}.cache"
MOUNTS = {
    "cached": f"{RCLONE} --vfs-cache-mode writes",
    "slow-cached": f"{RCLONE} --vfs-cache-mode full --vfs-write-back 1s --transfers 1 --bwlimit 30k:off",
    "uncached": RCLONE,
    "slow-uncached": f"{RCLONE} --bwlimit 100k:off",
    "s3fs": f"s3fs jobs {{mount}} -f -o url={ENDPOINT},use_path_request_style",
}
PROGRAM = """
import sys, time, numpy as np, kvstore
kv = kvstore.create("dist_sync")
kv.set_optimizer("sgd", learning_rate=1.0)
w = np.zeros(250_000, np.float32)
kv.broadcast("w", w, out=w)
print("begins at", kv.round, "with", *np.unique(w))
while sys.argv[1] == "train":
    time.sleep(0.2)  # a step
    kv.pushpull("w", -np.ones_like(w), out=w)
"""


def rclone(machines, *words):
    process = machines.start(0, ["rclone", "--retries=1", "--low-level-retries=1", *words], stdout=subprocess.PIPE)
    output = process.communicate(timeout=60)[0]
    return None if process.returncode else output


@pytest.fixture
def machines(tmp_path):
    """Host 0 serves the bucket."""
    identity = {"name": "test", "credentials": [{"accessKey": KEY, "secretKey": KEY}], "actions": ["Admin"]}
    (tmp_path / "s3.json").write_text(json.dumps({"identities": [identity]}))
    options = f"-ip={FIRST} -dir={tmp_path} -master.telemetry=false -master.volumeSizeLimitMB=64 -volume.max=100"
    network = Network(f"bucket{os.getpid()}", 2)
    with made(network), hosts(network, **VARIABLES) as machines, (tmp_path / "weed.log").open("w") as log:
        command = f"weed server {options} -s3 -s3.config={tmp_path}/s3.json"
        machines.start(0, command.split(), stdout=log, stderr=log)
        until(lambda: rclone(machines, "mkdir", "store:jobs") is not None)
        yield machines


@contextmanager
def new_machine(machines, kind, mount, mode):
    """Yield the launcher and its log. The machine is lost at the end, with its write cache."""
    mount.mkdir()
    try:
        machines.start(1, shlex.split(MOUNTS[kind].format(mount=mount)))
        until(mount.is_mount)
        command = [*GRADKV, "launch", "-n", "1", "--checkpoint-dir", str(mount / "run"), sys.executable, "-c"]
        with mount.with_suffix(".log").open("w") as log:
            yield machines.start(1, [*command, PROGRAM, mode], stdout=log, stderr=log), mount.with_suffix(".log")
    finally:
        machines.kill(1)
        subprocess.run(["umount", "--lazy", mount], check=False)


def rounds_in(names):
    return set(map(int, re.findall(r"round-(\d+)\.\w+\.server", str(names))))


@pytest.mark.parametrize("kind", os.environ.get("GRADKV_MOUNTS", "cached").split())
def test_the_bucket_has_a_checkpoint_when_the_machine_is_lost(machines, kind, tmp_path):
    written = set()
    with new_machine(machines, kind, tmp_path / "first", "train") as (_, log):
        until(lambda: written.update(rounds_in(list(tmp_path.glob("first/run/round-*")))) or len(written) >= 4)
        until(lambda: rounds_in(rclone(machines, "lsf", "store:jobs/run")))
    assert log.read_text().count("may upload files in the background") == (kind != "s3fs")
    assert "cannot be written" not in log.read_text()
    latest = max(rounds_in(rclone(machines, "lsf", "store:jobs/run")))
    assert latest > min(written) or kind == "slow-cached"

    with new_machine(machines, kind, tmp_path / "second", "resume") as (launcher, log):
        assert launcher.wait(100) == 0
    assert f"begins at {latest} with {latest}.0\n" in log.read_text()
