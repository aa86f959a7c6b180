"""The supervisor, which runs the scheduler and servers of a job under every launcher, and restarts the job.

Under `gradkv launch` it runs the workers too. Under torchrun, Slurm and Ray it is a process of its own (`external`).
This module holds the state that lasts across restarts: the dashboard's port, the gateway, and the choice of the
checkpoint. `event_loop` runs each job, following the decisions of `supervision` and `restart_policy`.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from kvstore.checkpoint import late_uploads
from kvstore.config import ENVIRONMENT, REQUIRED_FOR_GOSSIP, environment_of, read_config
from kvstore.errors import CheckpointError
from kvstore.launchers.link import SchedulerLink
from kvstore.launchers.place import this_machine
from kvstore.network.addresses import scheduler_endpoint
from kvstore.runtime.member import silence_limit
from kvstore.server.launch.event_loop import STOPPING, EventLoop, SupervisorResources
from kvstore.server.launch.plan import LaunchPlan, new_job
from kvstore.server.launch.processes.children import say
from kvstore.server.launch.processes.output import Sink
from kvstore.server.launch.remote.gateway import LauncherGateway
from kvstore.server.launch.remote.token import write_token
from kvstore.server.launch.remote.workers import RemoteWorkers
from kvstore.server.launch.supervision import SCHEDULER, Supervision
from kvstore.server.observe.web import DashboardAddress
from kvstore.server.process import caught_signals

if TYPE_CHECKING:
    from multiprocessing.connection import Connection

    from kvstore.server.launch.ssh.workers import SshWorkers

_ONLY_ON_WORKERS = "The model is only where your command has saved it, on the machines that trained"


def supervise(
    plan: LaunchPlan,
    *,
    out: int = 1,
    err: int = 2,
    connect: Callable[[str, str], SchedulerLink] | None = None,
    adapter: Connection | None = None,
    ssh: SshWorkers | None = None,
    on_success: Callable[[str], None] = lambda line: None,
) -> int:
    """Run the plan's job to its end, and return its exit code. No process of the job is left afterward.

    With restarts and checkpoints, a job that has lost a server is restarted under a new job id.

    Args:
        plan: The processes to run, and their settings.
        out: The file descriptor for the processes' stdout.
        err: The file descriptor for their stderr, and for the supervisor's own messages.
        connect: Opens a link to the scheduler, given its endpoint and the job id. The default uses the job's settings.
        adapter: The connection to `SupervisorHandle`, for a plan with a `share`.
        ssh: Starts the remote workers, which users start otherwise. The caller closes it.
        on_success: Called with the closing line of a job that has trained to its end.

    Returns:
        0, or the exit code of the first process that failed (128 + n for signal n), or 128 + n if signal n stopped the
        supervisor (130 for Ctrl-C), or 1 if the job could not start. A last line on `err` says which.

    Raises:
        ConfigError, CheckpointError: A port or the checkpoint directory cannot be used.
    """
    config = read_config(plan.environment(SCHEDULER, plan.port, os.environ), required=REQUIRED_FOR_GOSSIP)
    messages = Sink(err)

    # Runs are numbered from a random start, so that a `join` does not mistake a run of another launch for its own.
    remote = RemoteWorkers(silence_limit(config), this_machine(), first_run=1 + secrets.randbits(60))

    with ExitStack() as stack:
        # The machine with the scheduler chooses the checkpoint. Any other connects to that scheduler.
        endpoint = None
        if plan.has_scheduler:
            plan = _with_checkpoint(plan, messages)
            if plan.checkpoint_dir and (rate := late_uploads.upload_rate(config)):
                say(messages, late_uploads.notice(plan.checkpoint_dir, rate))
                plan = replace(plan, env={**plan.env, **environment_of(checkpoint_upload_rate=rate)})
        else:
            endpoint = scheduler_endpoint(config)

        # Open the gateway's and the dashboard's ports once, so that they stay the same across restarts.
        gateway = None
        if plan.remote_workers:
            gateway = stack.enter_context(closing(LauncherGateway(plan.public, config, remote)))
            plan = replace(plan, public=gateway.address)
            gateway.join_server.token = write_token(plan.remote_environment(os.environ))
        if plan.has_scheduler and plan.dashboard is not None:
            dashboard = stack.enter_context(DashboardAddress.at(plan.dashboard))
            say(messages, f"dashboard at {dashboard.url}")
            plan = replace(plan, page=dashboard)

        resources = SupervisorResources(
            out=Sink(out),
            err=messages,
            signals=stack.enter_context(caught_signals()),
            connect=connect or partial(SchedulerLink, config=config, first=plan.has_scheduler),
            gateway=gateway,
            adapter=adapter,
            ssh=ssh,
        )

        # Run the job, and run it again for each restart. `has_crashed` stays True if the supervisor itself raises.
        supervision = Supervision(plan, plan.restarts, remote)
        has_crashed = True
        outcome = ""
        try:
            EventLoop(supervision, resources).run(endpoint)
            while supervision.restarts_job:
                plan = _plan_of_restart(plan, remote, messages)
                supervision = Supervision(plan, supervision.policy.restarts_left, remote)
                EventLoop(supervision, resources).run(endpoint)

            has_crashed = False
            outcome = supervision.describe_success()
            model_location = _place_of_model(plan)
            if outcome and (model_location or plan.local_steps):
                outcome += f". {model_location or _ONLY_ON_WORKERS}"
            elif model_location:  # The job has failed after its last round.
                say(messages, model_location)
        finally:
            if gateway is not None:
                remote.halt(outcome=outcome)
                _end_remote_workers(gateway, supervision, resources, has_crashed)

        if outcome:
            on_success(outcome)
        return supervision.exit_code


def _place_of_model(plan: LaunchPlan) -> str:
    """Return a sentence that says how to export the trained model, or '' if no final model is stored.

    It comes from `describe_final`, which reads the checkpoint directory. A temporary directory, or an error in reading,
    gives ''.
    """
    if plan.checkpoint_dir and plan.keeps_checkpoints:
        # This import is deferred because it loads NumPy.
        from kvstore.server.export import describe_final

        with suppress(OSError, CheckpointError):
            return describe_final(Path(plan.checkpoint_dir), plan.job)
    return ""


def _with_checkpoint(plan: LaunchPlan, err: Sink, is_restart: bool = False) -> LaunchPlan:
    """Return the plan with the checkpoint directory and the checkpoint to resume from set in its `env`.

    If there is such a checkpoint, this says so on `err`, and claims this machine's checkpoints for the job
    (`LocalDisk.claim`).
    """
    if not (plan.checkpoint_dir or plan.resume):
        return plan

    # These imports are deferred because they load NumPy.
    from kvstore.checkpoint.local_disk import disk_of
    from kvstore.launchers.resume import find_starting_point

    start = find_starting_point(plan.checkpoint_dir, plan.resume, is_restart)
    if start.resume:
        disk_of(start.directory, plan.job, start.resume).claim()
        say(err, f"resuming from {start.description}; later rounds will be repeated")
    return replace(plan, env={**plan.env, **environment_of(checkpoint_dir=start.directory, resume=start.resume)})


def _plan_of_restart(plan: LaunchPlan, remote: RemoteWorkers, err: Sink) -> LaunchPlan:
    """Return the plan for restarting the job: with a new job id, and resuming from the latest checkpoint.

    An elastic job restarts with the workers that are present, but waits for at least `min_workers`.
    """
    plan = replace(plan, job=new_job())  # A new id keeps the checkpoint files of the two jobs apart.
    plan = _with_checkpoint(plan, err, is_restart=True)
    if not plan.env.get(ENVIRONMENT["resume"]):
        say(err, "there is no checkpoint yet; starting from scratch")

    if plan.is_elastic:
        present = plan.local_workers + len(remote.placed)
        initial = max(present, plan.min_workers, 1)
        plan = replace(plan, initial=min(initial, plan.workers))
    return plan


def _end_remote_workers(
    gateway: LauncherGateway, supervision: Supervision, resources: SupervisorResources, has_crashed: bool
) -> None:
    """Send the launch's result to every `join`, and print the workers that the job has lost.

    If this machine may be rebooting, each `join` is told to wait for the next launch instead. `has_crashed` means that
    the supervisor itself has raised an exception.
    """
    if supervision.expects_relaunch and not has_crashed:
        supervision.remote.await_relaunch(supervision.exit_code)
        gateway.join_server.linger()
        if any(worker.assignment.code is None for worker in supervision.remote.responding):
            say(resources.err, "every `gradkv join` keeps waiting: run the same command again, and they reconnect")
        return

    # Otherwise choose the exit code and the message for every `join`.
    if has_crashed:
        code = 1
        text = "the job's launcher has failed"
    elif supervision.is_stopped:
        code = supervision.exit_code
        text = STOPPING + supervision.verdict
    else:
        code = 0
        text = ""
        roster = supervision.roster
        if supervision.plan.is_elastic and (roster.is_final or roster.has_finished):
            supervision.remote.dismiss_unfinished(roster)

    gateway.join_server.end(
        code,
        text,
        hurries=lambda: bool(resources.signals) or supervision.is_interrupted,
        say=partial(say, resources.err),
    )

    losses = supervision.describe_losses()
    if losses:
        say(resources.err, losses)
