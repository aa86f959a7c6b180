"""The options of `launch` that let a job go on after everything died: what they mean for its processes."""

from __future__ import annotations

import shutil
import signal
import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import click

from kvstore.checkpoint.format import remove_drafts
from kvstore.checkpoint.periodic import complete, latest_whole, parts_in, resume_text
from kvstore.config import environment_of
from kvstore.errors import CheckpointError, ConfigError
from kvstore.server.launch.plan import Plan, new_job
from kvstore.server.process import STOPPED
from kvstore.server.tables import remark


def snapshot_settings(folder: str | None, every: int | None, resume: str | None, gossip: bool) -> dict[str, str]:
    """Return the variables for the options --snapshot-dir, --snapshot-every and --resume. Creates the snapshot folder.

    Raises ConfigError: they do not fit each other or the job, or the folder has snapshots of another training.
    CheckpointError: a folder cannot be used, or there is nothing from which the job could go on.
    """
    options = {"--snapshot-dir": folder, "--snapshot-every": every, "--resume": resume}
    if gossip and (first := next((name for name, value in options.items() if value is not None), None)):
        raise ConfigError(
            f"{first} is for jobs with servers, which write the snapshots: in a gossip job each worker has a whole "
            "model, and saves it itself"
        )
    if every is not None and folder is None and resume is None:
        raise ConfigError(f"--snapshot-every {every} says how often, but not where: give --snapshot-dir too")
    folder, begin = folder or resume, None
    if resume is not None:
        snapshot = latest_whole(Path(resume).resolve())
        click.echo(remark(f"going on from {snapshot}; the rounds since then are done once more"), err=True)
        begin = resume_text(snapshot)
    prepared = None if folder is None else _prepared(folder, resume)
    return environment_of(resume=begin, snapshot_dir=prepared, snapshot_every=every)


def run_with_snapshots(
    run: Callable[[Plan], int], plan: Plan, folder: str | None, every: int | None, resume: str | None
) -> int:
    """Run a plan with these options, as `snapshot_settings` has them, and return its exit code.

    If the job did not end well, people are told what it could go on from. A job with restarts but no folder gets a
    temporary one, which is kept only if the job fails and has a complete snapshot.
    """
    temporary = ""
    if plan.restarts and not (folder or resume or plan.gossip):
        if plan.elsewhere == plan.workers:
            raise ConfigError(
                "with --restarts, worker 0 has to read the snapshots that servers write here, but all workers are "
                "elsewhere: run one here, by a smaller --elsewhere, or give a --snapshot-dir that the machines share"
            )
        folder = temporary = tempfile.mkdtemp(prefix="kvstore-snapshots-")
    code = 1
    try:
        settings = snapshot_settings(folder, every, resume, plan.gossip)
        code = run(replace(plan, env={**plan.env, **settings}))
        if code and not temporary and (saved := folder or resume):
            found = complete(parts_in(Path(saved)))
            text = f"--resume {saved} goes on from round {found[-1].round}" if found else f"{saved} has no snapshot yet"
            click.echo(remark(text), err=True)
    finally:
        if code not in (0, STOPPED + signal.SIGINT) and temporary and complete(parts_in(Path(temporary))):
            click.echo(remark(f"--resume {temporary} goes on from the last snapshot of this job"), err=True)
        elif temporary:
            shutil.rmtree(temporary, ignore_errors=True)
    return code


def from_last_snapshot(plan: Plan) -> Plan:
    """Return the plan for restarting a job: from its last snapshot, or as it first began if it has written none.

    Raises CheckpointError: it has snapshots, but all are damaged. OSError: their folder cannot be read.
    """
    env = dict(plan.env)
    if plan.snapshots and complete(parts_in(Path(plan.snapshots))):
        env |= snapshot_settings(None, None, plan.snapshots, gossip=False)
    else:
        click.echo(remark("there is no snapshot yet; the job begins as it did before"), err=True)
    return replace(plan, env=env, job=new_job())  # parts of this job's snapshots must not mix with those of the next


def _prepared(folder: str, resume: str | None) -> Path:
    path = Path(folder).resolve()
    try:
        path.mkdir(parents=True, exist_ok=True)
        latest = max((snapshot.round for snapshot in parts_in(path)), default=None)
    except OSError as error:
        raise CheckpointError(f"--snapshot-dir {folder} cannot be used: {error}", path=folder) from error
    if latest is not None and (resume is None or Path(resume).resolve() != path):
        raise ConfigError(
            f"--snapshot-dir {folder} has snapshots of a training up to round {latest}: go on with that by --resume "
            f"{folder}, or give this one a folder of its own"
        )
    remove_drafts(path)
    return path
