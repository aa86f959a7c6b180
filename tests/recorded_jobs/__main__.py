"""Compares the recorded jobs with those of another commit, or records them again.

\b
    python -m tests.recorded_jobs compare COMMIT   # bit for bit, after a change that must not alter any result
    python -m tests.recorded_jobs write            # after a change that is meant to

Both run the jobs on this computer, and take a minute or two for each tree.
"""

import io
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import click

from tests.launched import ROOT
from tests.recorded_jobs.jobs import JOBS
from tests.recorded_jobs.records import KEEP_IN, STORED, differences, without_bits

PACKAGE = Path(__file__).parent.relative_to(ROOT)


def records_of(tree):
    """Run all jobs with the source in `tree`, and return their records by name."""
    with tempfile.TemporaryDirectory() as folder:
        # A test that differs from the stored record fails, but has written its own by then.
        command = [sys.executable, "-m", "pytest", "-q", "-m", "slow", "-n", "3", "--tb=short", PACKAGE]
        run = subprocess.run(command, cwd=tree, env=os.environ | {KEEP_IN: folder}, capture_output=True, text=True)
        records = {path.stem: json.loads(path.read_text()) for path in Path(folder).iterdir()}

    if unfinished := sorted(JOBS.keys() - records.keys()):
        raise click.ClickException(f"{run.stdout}{run.stderr}\nthese jobs have not ended well: {', '.join(unfinished)}")
    return records


@click.group(help=__doc__)
def main():
    pass


@main.command()
@click.argument("commit")
def compare(commit):
    """Fail unless the working tree and COMMIT give the same bits."""
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
    with tempfile.TemporaryDirectory() as tree, tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(tree)
        shutil.copytree(ROOT / PACKAGE, tree / PACKAGE, dirs_exist_ok=True)
        expected = records_of(tree)
    found = records_of(ROOT)

    changed = {name: lines for name in JOBS if (lines := differences(expected[name], found[name]))}
    for name, lines in changed.items():
        click.echo("\n  ".join([f"{name}: {len(lines)} values differ, first these:", *lines[:5]]))
    click.echo(f"{len(JOBS) - len(changed)} of {len(JOBS)} jobs have the bits of {commit}")
    sys.exit(bool(changed))


@main.command()
def write():
    """Replace the stored records by those of the working tree."""
    for name, record in records_of(ROOT).items():
        lines = (f"{json.dumps(key)}: {json.dumps(value)}" for key, value in without_bits(record).items())
        (STORED / f"{name}.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    main()
