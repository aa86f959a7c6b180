"""`gradkv launch`: turns the command's options into a `LaunchPlan` and supervises it, including the workers."""

from __future__ import annotations

import os
import shutil
import signal
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from msgspec import structs

from kvstore.checkpoint.drafts import TEMPORARY_PREFIX, try_folder
from kvstore.compression.kernels import threads
from kvstore.config import (
    ENVIRONMENT,
    MAX_POSITIVE_SETTING,
    Config,
    checked_level,
    environment_of,
    read_config,
    refuse_misspelled_variables,
)
from kvstore.errors import CheckpointError, ConfigError
from kvstore.network import addresses
from kvstore.runtime.member import silence_limit
from kvstore.server.cli_tools import set_up_log
from kvstore.server.launch import supervisor
from kvstore.server.launch.command import split_command
from kvstore.server.launch.plan import SET_BY_LAUNCHER, LaunchPlan, plan_of, variables
from kvstore.server.launch.processes.gpus import Gpus, find_gpus
from kvstore.server.launch.remote import stored_secret
from kvstore.server.launch.remote.address import PublicAddress, is_unspecified, local_address, split_address
from kvstore.server.launch.ssh.options import placement_of, ssh_workers, tunnels
from kvstore.server.observe.web import LOOPBACK
from kvstore.server.process import SIGNAL_EXIT_BASE
from kvstore.server.tables import remark
from kvstore.terminal import always_show_messages

if TYPE_CHECKING:
    from kvstore.server.launch.ssh.workers import SshWorkers

_FOR_ALL = ("interface", "insecure", "transport", "timeout", "log")
"""The options that are `Config` settings for all processes. Each overrides its environment variable."""
_FOR_SUPERVISOR = (
    *("remote_workers", "min_workers", "max_workers", "max_restarts", "dashboard"),
    *("checkpoint_dir", "checkpoint_every", "resume"),
)
"""The options that are `Config` settings for the supervisor. Each overrides its environment variable."""
NO_CHECKPOINTS = (
    "this job has no checkpoints, because all workers are remote and it has no --checkpoint-dir. Failed workers are "
    "replaced, except under DistributedOptimizer; a failed server ends the job"
)


def launch(options: Mapping[str, Any]) -> int:
    """Validate the options of `gradkv launch`, build the `LaunchPlan`, run the job, and return its exit code.

    After a failure, it prints the checkpoint from which the next launch would resume.

    Raises:
        ConfigError: The options are invalid or contradict each other.
        CheckpointError: The checkpoint directory cannot be used, or the job cannot resume.
    """
    # With `--hosts` or `--hostfile`, the placement of the workers on the hosts decides their numbers.
    if placement := placement_of(options):
        options = {**options, "workers": placement.workers, "remote_workers": len(placement.remote)}
        if placement.unused:
            _say(f"-n {placement.workers} leaves no worker for {', '.join(placement.unused)}")
    slots = placement.remote if placement else ()

    # Read the settings from the options and the environment, without the variables that the launcher sets itself.
    env = environment_of(**{name: options[name] for name in _FOR_ALL}) | variables(options["env"], os.environ)
    if options["grace"] is not None:
        env |= environment_of(grace=min(options["grace"], MAX_POSITIVE_SETTING))  # The option allows `inf`.
    dropped = set(SET_BY_LAUNCHER)

    # Outside another job, the limits on the number of workers in the environment are the user's own.
    if ENVIRONMENT["job"] not in os.environ:
        dropped -= {ENVIRONMENT["min_workers"], ENVIRONMENT["max_workers"]}
    elif ENVIRONMENT["remote_workers"] not in env:  # An inherited value belongs to an enclosing job.
        dropped.add(ENVIRONMENT["remote_workers"])
    environment = {name: value for name, value in {**os.environ, **env}.items() if name not in dropped}
    settings = {name: options[name] for name in _FOR_SUPERVISOR} | {"imports": ",".join(options["imports"]) or None}

    # The number of workers is clamped only so that `Config` accepts it here. The plan gets the actual number.
    config = read_config(environment, (), **settings, num_workers=min(max(options["workers"], 1), 4096))
    set_up_log(config)
    if options["local_steps"]:
        always_show_messages(checked_level(config.log))

    # An elastic job counts slots instead of workers. All slots beyond the initial workers are for remote workers.
    workers = options["workers"]
    initial_workers = 0
    if config.max_workers:
        _check_elastic_options(options, config)
        workers, initial_workers = config.max_workers, workers
        config = structs.replace(
            config, num_workers=workers, remote_workers=config.remote_workers + workers - initial_workers
        )
    _check_checkpoint_options(options, config)

    # Remote workers need a secret, so generate one unless the user has set one or opted out.
    remote = config.remote_workers
    if options["no_token"] and not config.secret:
        raise ConfigError(f"--no-token needs {ENVIRONMENT['secret']}, with the same value on all machines")
    generates_secret = remote > 0 and not (config.secret or config.insecure)
    if generates_secret:
        env[ENVIRONMENT["secret"]] = stored_secret.new_secret()

    # Unless the user has set the timeout, raise it so that calls do not fail during an outage.
    if remote and not environment.get(ENVIRONMENT["timeout"]) and 2 * config.dead_after > config.timeout:
        config = structs.replace(config, timeout=2 * config.dead_after)
        env |= environment_of(timeout=config.timeout, peer_timeout=config.peer_timeout)

    address_fields = _addresses(options["host"], options["port"], config, is_tunneled=bool(slots) and tunnels(options))
    servers = options["servers"]
    if servers is None:
        # The default is one server, and none in a gossip job.
        servers = int(not options["gossip"])
    worker_env = variables(options["worker_env"], os.environ)
    plan = plan_of(
        config,
        env,
        command=split_command(options["command"], (environment | worker_env).get("PATH")),
        workers=workers,
        remote_workers=remote,
        initial=initial_workers,
        servers=servers,
        gossip=options["gossip"],
        local_steps=_local_steps(options),
        worker_env=worker_env,
        server_env=variables(options["server_env"], os.environ),
        prefixed=not options["no_prefix"],
        hides_token=options["no_token"],
        **address_fields,
    )

    # Validate each role's variables before any process starts, and assign the GPUs.
    for role_env in (plan.worker_env, plan.server_env):
        refuse_misspelled_variables(role_env)
        threads.configured_threads({**environment, **role_env}.get(threads.SETTING, ""))
    local_workers = plan.local_workers
    gpus_per_worker = options["gpus_per_worker"]
    gpus = (
        find_gpus({**environment, **plan.worker_env}, gpus_per_worker)
        if local_workers
        else Gpus(per_worker=gpus_per_worker)
    )
    plan = replace(plan, gpus=gpus)

    for text in filter(None, (plan.remark(os.environ), gpus.remark(local_workers), _short_timeout(config))):
        _say(text)
    if config.checkpoint_dir and not plan.gossip:
        _try_checkpoint_dir(Path(config.checkpoint_dir), must_exist=config.checkpoint_dir == plan.resume)

    # If the same command would resume the job at the same port, a `join` can wait for that. The secret must then stay
    # the same.
    run = partial(_supervise, make_ssh=partial(ssh_workers, options, slots, config) if slots else None)
    if remote > len(slots) and plan.checkpoint_dir and plan.public.listen_port:
        plan = replace(plan, may_be_relaunched=True)
        if generates_secret:
            run = partial(_with_stored_secret, run=run)

    # A restart needs checkpoints. Without a directory, use a temporary one.
    if plan.restarts and not (plan.checkpoint_dir or plan.gossip):
        if local_workers or plan.is_elastic:  # Otherwise the model may be on remote workers only.
            return _with_temporary_checkpoints(plan, run)
        _say(NO_CHECKPOINTS)

    # After a failure, say where the next launch with this directory would start.
    code = run(plan)
    if code and plan.checkpoint_dir:
        last_round = _latest_round(plan.checkpoint_dir)
        directory = plan.checkpoint_dir
        if last_round:
            _say(f"{directory} has a checkpoint: the next launch with this directory resumes from round {last_round}")
        else:
            start = plan.resume or "the beginning"
            _say(f"{directory} has no checkpoint yet: the same command starts the job again from {start}")
    return code


def _supervise(plan: LaunchPlan, make_ssh: Callable[[LaunchPlan], SshWorkers] | None) -> int:
    """Run the job under the supervisor, print its closing line if it succeeds, and return its exit code.

    `make_ssh` creates the workers that are started over ssh, if there are any. They are closed before the closing line
    is printed, and can change the exit code.
    """
    if make_ssh is None:
        return supervisor.supervise(plan, on_success=_say)

    closing_lines: list[str] = []
    ssh = make_ssh(plan)
    code = 1
    try:
        code = supervisor.supervise(plan, ssh=ssh, on_success=closing_lines.append)
    finally:
        code = ssh.close(code)

    # Print the closing line only here, once the scripts on the other hosts have ended.
    if closing_lines and code == 0:
        _say(closing_lines[0])
    return code


def _local_steps(options: Mapping[str, Any]) -> str:
    """Return the encoded `--local-steps-option` settings for `LaunchPlan.local_steps`, or "" without `--local-steps`.

    Raises `ConfigError` for such settings without `--local-steps`, and for `--local-steps` with `--gossip`.
    """
    if not options["local_steps"]:
        if options["local_steps_option"]:
            raise ConfigError("--local-steps-option needs --local-steps")
        return ""
    if options["gossip"]:
        raise ConfigError("--local-steps needs servers: omit --gossip")

    # This import is deferred because it loads NumPy.
    from kvstore.local_steps.launch_options import encode_options

    return encode_options(options["local_steps_option"])


def _addresses(host_option: str | None, port: int, config: Config, is_tunneled: bool = False) -> dict[str, Any]:
    """Return the keyword arguments of `LaunchPlan` that follow from `--host` (`host_option`) and `--port`.

    Without remote workers, they are the scheduler's `host` and `port`. With remote workers, there is only `public`: the
    address that they dial, and the one on which the gateway listens. If their traffic is tunneled through ssh
    (`is_tunneled`), only the listening port is set.
    """
    host, dialed_port = split_address(host_option, "--host") if host_option else ("", 0)
    if is_tunneled:
        return {"public": PublicAddress(listen_port=port or dialed_port)}

    if not config.remote_workers:
        if port and dialed_port not in (0, port):
            raise ConfigError(f"--host {host_option} and --port {port} differ: a mapped port needs --remote-workers")
        return {"host": host or LOOPBACK, "port": port or dialed_port}

    # For an unspecified host such as 0.0.0.0, listen there, but give remote workers an address that they can reach.
    if is_unspecified(host):
        host, listen_host = addresses.outward_host(config), host
    else:
        host = host or addresses.outward_host(config)
        listen_host = local_address(host)
    return {"public": PublicAddress(host, dialed_port, config.bind_host or listen_host, port or dialed_port)}


def _short_timeout(config: Config) -> str:
    """Return a warning if calls would time out during an outage that the job is meant to survive, or else "".

    That is the case if the job has remote workers, and `config.timeout` does not exceed its `silence_limit`. The text
    is not printed here.
    """
    if not config.remote_workers or config.timeout > silence_limit(config):
        return ""
    return (
        f"calls time out after {config.timeout:g} s, so the job may not survive an outage of KVSTORE_DEAD_AFTER "
        f"({config.dead_after:g} s): raise --timeout"
    )


def _check_elastic_options(options: Mapping[str, Any], config: Config) -> None:
    """Raise `ConfigError` if `--max-workers` conflicts with `--gossip`, `-n` or `--remote-workers`."""
    initial = options["workers"]
    max_workers = config.max_workers
    remote = config.remote_workers

    for is_wrong, text in (
        (options["gossip"], "is for jobs with servers: any number of workers can join a gossip job without it"),
        (initial < 1, f"needs -n 1 or more, not {initial}. To run no worker here, add as many --remote-workers"),
        (max_workers < initial, f"is less than -n {initial}, the number of workers that the job starts with"),
        (remote > initial, f"does not allow --remote-workers {remote} to exceed -n {initial}"),
        (
            max_workers == initial - remote,
            f"leaves no slot for a joiner beside the -n {initial} local workers: raise it",
        ),
    ):
        if is_wrong:
            raise ConfigError(f"--max-workers {max_workers} {text}")


def _check_checkpoint_options(options: Mapping[str, Any], config: Config) -> None:
    """Raise `ConfigError` for checkpoint options in a gossip job, or `--checkpoint-every` with no directory.

    The temporary directory of a job with restarts counts as a directory, and so does one that `--resume` names.
    """
    given = [name for name in ("checkpoint_dir", "checkpoint_every", "resume") if options[name] is not None]
    if given and options["gossip"]:
        raise ConfigError(
            f"--{given[0].replace('_', '-')} is for jobs with servers, which write the checkpoints: in a gossip job "
            "each worker has the whole model and saves it itself"
        )

    has_temporary_dir = config.max_restarts and (config.remote_workers < config.num_workers or config.max_workers)
    has_directory = config.checkpoint_dir or has_temporary_dir or (config.resume and not Path(config.resume).is_file())
    if given not in ([], ["resume"]) and not has_directory:
        raise ConfigError(f"--checkpoint-every {config.checkpoint_every} needs a --checkpoint-dir")


def _try_checkpoint_dir(directory: Path, must_exist: bool) -> None:
    """Create the checkpoint directory, and raise `CheckpointError` unless files can be written, read and deleted.

    With `must_exist`, a missing directory is neither created nor reported.
    """
    if must_exist and not directory.is_dir():
        return  # The code for `--resume` reports the missing directory.

    try:
        directory.mkdir(parents=True, exist_ok=True)
        try_folder(directory)
    except OSError as error:
        raise CheckpointError(
            f"the checkpoint directory {directory} cannot be used: {error}. A job has to write, read and delete files "
            "there. Choose another --checkpoint-dir, or mount a bucket with `mount-s3 --allow-delete`",
            path=str(directory),
        ) from error


def _with_temporary_checkpoints(plan: LaunchPlan, run: Callable[[LaunchPlan], int]) -> int:
    """Call `run` with a temporary checkpoint directory added to `plan`, and return its exit code.

    This serves a job that has restarts but no `--checkpoint-dir`. The directory is deleted afterward, unless it holds a
    checkpoint and the job failed by something other than Ctrl-C. In that case the `--resume` option is printed.
    """
    directory = tempfile.mkdtemp(prefix=TEMPORARY_PREFIX)
    code = 1
    try:
        code = run(replace(plan, env={**plan.env, **environment_of(checkpoint_dir=directory)}, keeps_checkpoints=False))
    finally:
        if code not in (0, SIGNAL_EXIT_BASE + signal.SIGINT) and (last_round := _latest_round(directory)):
            _say(f"--resume {directory} resumes from round {last_round}")
        else:
            shutil.rmtree(directory, ignore_errors=True)
    return code


def _with_stored_secret(plan: LaunchPlan, run: Callable[[LaunchPlan], int]) -> int:
    """Call `run` with the secret that is stored in the checkpoint directory, and return its exit code.

    A resumed job thus keeps its token, so that every waiting `join` can connect. If no secret is stored, the plan's new
    secret is stored first. The file is removed when the job succeeds. File errors only print a warning.
    """
    directory = Path(plan.checkpoint_dir)
    variable = ENVIRONMENT["secret"]
    if not os.path.isdir(directory):  # noqa: PTH112 (Path raises for a directory that cannot be searched)
        return run(plan)  # The job then fails with the reason.

    path = directory / stored_secret.FILE
    secret = ""
    try:
        secret = stored_secret.read_secret(directory)
    except OSError as error:
        _say(f"cannot use the secret in {path}: {error.strerror or error}. The job gets a new token")
    if not secret:
        secret = plan.env[variable]
        try:
            stored_secret.write_secret(directory, secret)
        except OSError as error:
            _say(
                f"cannot store the job's secret in {path}: {error.strerror or error}. Set {variable}, or else every "
                "`join` will need a new token after a reboot of this machine"
            )

    code = run(replace(plan, env={**plan.env, variable: secret}))
    if code == 0:  # The token expires with the job.
        stored_secret.remove_secret(directory)
    return code


def _latest_round(directory: str) -> int:
    """Return the round of the checkpoint that a resume would take, or 0 if there is none.

    This reads and verifies the checkpoint's files with `latest_whole`, which warns of any that it skips.
    """
    # This import is deferred because it loads NumPy.
    from kvstore.checkpoint.periodic import latest_whole

    try:
        return latest_whole(Path(directory)).round
    except CheckpointError:
        return 0


def _say(text: str) -> None:
    """Print a message for the user to stderr, prefixed with the command's name."""
    click.echo(remark(text), err=True)
