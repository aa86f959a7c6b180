"""Records jobs of two machines that were stopped half-way, for `test_upgrades.py`. Before a release, run::

    python -m tests.resume.upgrades $(git rev-parse --short HEAD)

The release then resumes a copy. `expected.json` has each machine's steps before the stop, and after that resume.
"""

import json
import shutil
import sys
import tempfile
from pathlib import Path

import kvstore
from tests.launched import Commands, finish_all
from tests.resume.two_machines import MACHINES, start_job

ARCHIVES = Path(__file__).with_name("releases") / "upgrades"
PROGRAM = Path(__file__).with_name("upgrade_job.py")
OPTIONS = {"trainer": ["--local-steps"], "accelerate": []}
"""Each loop's options of `gradkv launch`."""
TIMEOUT = 400
"""Under `--local-steps`, each worker imports transformers without a fork server."""


def take_reports(root):
    paths = [root / machine / "report.json" for machine in MACHINES]
    reports = [json.loads(path.read_text()) for path in paths]
    for path in paths:
        path.unlink()
    return reports


def stop_half_way(root, loop):
    with Commands() as commands:
        commands.LIMIT = TIMEOUT
        job = start_job(commands, root, [sys.executable, PROGRAM, loop, "stop"], *OPTIONS[loop])
        for command in job:
            command.expect("waiting half-way")
        for command in job:
            command.process.terminate()
            command.wait()
    return take_reports(root)


def finish(python, root, loop):
    """Resume the job with the commands that began it. Return each machine's report, and the launcher's output."""
    with Commands() as commands:
        commands.LIMIT = TIMEOUT
        output, _ = finish_all(start_job(commands, root, [*python, PROGRAM, loop, "finish"], *OPTIONS[loop]))
    return take_reports(root), output


def record(release, loop):
    with tempfile.TemporaryDirectory() as name:
        (root := Path(name).resolve() / "recorded").mkdir()
        before = stop_half_way(root, loop)
        for unused in (*root.rglob("*secret*"), *root.rglob("*.log")):  # a later job makes its own
            unused.unlink()
        after, output = finish([sys.executable], shutil.copytree(root, root.with_name("resumed")), loop)
        sys.stdout.write(output)
        expected = {"version": kvstore.__version__, "before": before, "after": after}
        (root / "expected.json").write_text(json.dumps(expected))
        shutil.make_archive(str(ARCHIVES / f"{release}-{loop}"), "xztar", root)


if __name__ == "__main__":
    for loop in sys.argv[2:] or OPTIONS:
        record(sys.argv[1], loop)
