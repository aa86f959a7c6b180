"""Records the disks of two machines whose job was pre-empted, for `test_two_machines.py`.

They have what no single process group saves: a joiner's own files, the job's description, the framework's state, the
position of the shared data, and the round length. The release then resumes a copy, and `expected.json` has the state in
which each machine began. Before a release, run::

    python -m tests.resume.two_machines $(git rev-parse --short HEAD)
"""

from __future__ import annotations

import json
import shutil
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Any

import kvstore
from tests.launched import GRADKV, TIMINGS, TOKEN, VARIABLES, Command, Commands, finish_all

ARCHIVES = Path(__file__).with_name("releases") / "two_machines"
PROGRAM = Path(__file__).with_name("machine.py")
MACHINES = ("first", "joiner")
SAMPLES = 500
FURTHER_STEPS = 20


def start_job(commands: Commands, root: Path, command: list[Any], *flags: str) -> list[Command]:
    """Return `gradkv launch` and `gradkv join`. Each runs in a folder of `root`, which stands for its disk."""

    def start(machine: str, *words: str) -> Command:
        (disk := root / machine).mkdir(exist_ok=True)
        variables = VARIABLES | TIMINGS | {"KVSTORE_STATE_DIR": str(disk / "state"), "KVSTORE_TRANSPORT": "tcp"}
        return commands.start("sh", "-c", 'cd "$0" && exec "$@"', disk, *GRADKV, *words, "--", *command, **variables)

    options = "-n 2 --remote-workers 1 --interface lo --checkpoint-dir saved --checkpoint-every 1 --dashboard off"
    launcher = start("first", "launch", *options.split(), "--max-restarts", "0", *flags)
    return [launcher, start("joiner", "join", launcher.expect(TOKEN)[0])]


def resume(python: list[str], root: Path, sync_every: int | str, steps: int) -> dict[str, Any]:
    """Continue the job up to `steps`. Return each machine's report."""
    with Commands() as commands:
        finish_all(start_job(commands, root, [*python, PROGRAM, sync_every, SAMPLES, steps]))
    return {machine: json.loads((root / machine / "report.json").read_text()) for machine in MACHINES}


def train_until_preempted(root: Path) -> int:
    """Return the last step that a machine has reached."""
    with Commands() as commands:
        job = start_job(commands, root, [sys.executable, PROGRAM, "auto", SAMPLES, 0])
        steps = [int(command.expect(r"waiting at step (\d+)")[1]) for command in job]
        for command in job:
            command.process.terminate()
            command.wait()
    return max(steps)


def unpack(release: str, root: Path, archives: Path = ARCHIVES) -> dict[str, Any]:
    """Unpack a recording into `root`, and return the content of `expected.json`."""
    with tarfile.open(archives / f"{release}.tar.xz") as archive:
        for member in filter(tarfile.TarInfo.isfile, archive):
            (root / member.name).parent.mkdir(parents=True, exist_ok=True)
            (root / member.name).write_bytes(archive.extractfile(member).read())
    return json.loads((root / "expected.json").read_text())


def record(release: str) -> None:
    sys.stdout.write(f"writing with {Path(kvstore.__file__).parent}\n")
    with tempfile.TemporaryDirectory() as name:
        (root := Path(name).resolve() / "recorded").mkdir()
        steps = train_until_preempted(root) + FURTHER_STEPS
        for secret in root.rglob("*secret*"):  # a later job makes its own
            secret.unlink()
        reports = resume([sys.executable], shutil.copytree(root, root.with_name("resumed")), "auto", steps)
        starts = {machine: report["start"] for machine, report in reports.items()}
        (root / "expected.json").write_text(json.dumps({"sync_every": "auto", "steps": steps, "starts": starts}))
        shutil.make_archive(str(ARCHIVES / release), "xztar", root)


if __name__ == "__main__":
    record(sys.argv[1])
