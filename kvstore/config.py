"""A job's settings, from the environment or from keyword arguments; validated once, then frozen."""

from __future__ import annotations

import json
import logging
import math
import os
import re
import sys
import time
from collections.abc import Callable, Mapping
from datetime import timedelta
from enum import StrEnum
from typing import Annotated
from urllib.parse import urlsplit

import msgspec

from kvstore.errors import ConfigError, ParameterError
from kvstore.shared_types import Limits, OnStale, Role
from kvstore.terminal import show_messages
from kvstore.timings import parse_timings
from kvstore.torch_internals import timeout_of
from kvstore.units import BYTES, ELEMENTS, MEGABYTES_PER_SECOND, SECONDS
from kvstore.validation import canonical, convert_parameters, did_you_mean, read_boolean, refuse_url, wrong_parameter

log = logging.getLogger("kvstore")
MAX_POSITIVE_SETTING = 1e9
"""The upper bound of durations in seconds, and of other positive settings."""
type Positive = Annotated[float, msgspec.Meta(gt=0, le=MAX_POSITIVE_SETTING)]
type Duration = Annotated[Positive, SECONDS.meta]
type Size = Annotated[int, msgspec.Meta(ge=1024), BYTES.meta]
MIN_SECRET_LENGTH = 16
"""The minimum number of characters in a job's secret."""
DEFAULT_CREDIT = 12 << 20
"""The default for `credit_bytes`, the bytes in flight between a worker and a server."""
DEFAULT_PEER_TIMEOUT = 1800.0
"""The `peer_timeout` in seconds if neither `timeout` nor a PyTorch process group gives one."""
LONG_MESSAGE = 1 << 30
"""Messages of up to this many bytes are always accepted, since processes may differ in their `message_bytes`."""
LEVELS = ("debug", "info", "warning", "error", "critical")
_OWN_LEVELS = {logging.NOTSET}
"""The levels of the `kvstore` logger that gradkv may replace: the unset level, and those that it set itself."""
LAUNCH_HINT = "gradkv launch -n 2 -s 1 -- python train.py"


class TransportName(StrEnum):
    """The transport between processes. `auto` is ipc between processes of one host, and otherwise tcp."""

    AUTO = "auto"
    TCP = "tcp"
    IPC = "ipc"


class ProgressMode(StrEnum):
    """How a worker shows a long transfer. `auto` is a bar on a terminal, and otherwise log lines."""

    AUTO = "auto"
    BAR = "bar"
    LOG = "log"
    OFF = "off"


class Config(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of one process of a job, which `create` takes as keywords.

    Each setting also has an environment variable, which `kvstore.config.ENVIRONMENT` names. Defaults that are not
    given below are those of the signature.

    Args:
        role: the role of this process: `worker`, `server` or `scheduler`.
        root_uri: the scheduler's host.
        root_port: the scheduler's port.
        num_workers: the number of workers.
        num_servers: the number of servers.
        min_workers: training continues without failed workers while at least this many remain, and replacements may
            join. 0: a failed worker ends the job. Only the scheduler's setting matters.
        max_workers: for `gradkv launch`: workers may join and leave the running job, up to this many at a time. Its
            processes get this number as `num_workers`. 0: the job is not elastic.
        initial_workers: how many workers an elastic job starts with; `gradkv launch` sets it from -n.
        interface: the network interface on which other processes reach this one.
        node_host: the address at which they reach it.
        bind_host: the address that a server listens on.
        port: a server's port or port range, such as 9100-9110.
        gateway_port: the port or port range at which a server, or a rank's DDP hook, accepts parallel connections from
            distant machines.
        gateway: `root_uri` and `root_port` are those of a launcher's gateway, which leads to all processes of the job.
            `gradkv join` sets it.
        proxy: a proxy through which this process reaches that gateway: socks5://[USER:PASSWORD@]HOST:PORT.
        worker_id, server_id: the rank that this process requests.
        local_rank: a worker's rank on its machine; launchers set it.
        job: the job's name; random by default.
        transport: the transport between processes of one host: `tcp`, `ipc`, or `auto` for ipc.
        insecure: accept connections from other machines without a secret, so that anyone can connect.
        secret: the shared secret that authenticates and encrypts connections between machines.
        heartbeat: seconds between heartbeats.
        dead_after: seconds without a heartbeat after which a disconnected process is considered dead.
        timeout: seconds that an operation waits while no transfer makes progress.
        peer_timeout: seconds that an operation waits for workers that are alive and busy, if that is more than
            `timeout`. Default: `timeout` if that is set, else the timeout of PyTorch's default process group, or else
            30 minutes.
        join_timeout: seconds to wait for processes to join, once the scheduler has answered. It does not run while a
            command of `gradkv launch` or `gradkv join` is still starting. Default: `timeout`, or far longer in a job of
            `gradkv launch` with remote workers. `gradkv join HOST:PORT` waits as long for the first machine.
        grace: seconds that workers get to save and exit after SIGTERM, while the scheduler and servers keep serving.
            Default: twice `timeout`. If set, it also limits their time after a failure, which is otherwise `timeout`.
        retry: seconds after which a gossip worker repeats an unanswered request, and the shortest time for which its
            exchange may stall. Pushes and pulls are resent only after a lost connection, and then immediately.
        chunk_elements: the maximum number of elements in a chunk, the unit of encoding and of placement on servers.
        message_bytes: the maximum bytes in one message.
        credit_bytes: the maximum bytes in flight between a worker and a server. The default grows with the link's
            bandwidth-delay product; any other value is fixed.
        queue_bytes: `push` blocks while this many of the worker's bytes are unacknowledged.
        checksum: send a checksum with each array to detect corruption in transit.
        lossless_pulls: servers on other hosts send the result of compressed pushes in a short form, without loss.
            With an optimizer on the servers, the worker then keeps a copy of the weights and of the optimizer's state.
        staleness: for asynchronous stores, how many rounds a worker may be ahead (`on_stale` block), or how many server
            updates old a gradient may be (drop and scale). Default: unbounded.
        on_stale: beyond that bound, the worker waits (`block`), or its push is dropped (`drop`) or scaled down
            (`scale`).
        smoothness: the Lipschitz constant L of the loss's gradient, used to check the learning rate.
        rate_limit: a bandwidth limit per worker, in MB/s in each direction.
        checkpoint_dir: the checkpoint directory, '' for none. A job resumes from it if it holds a checkpoint.
        checkpoint_every: the rounds between checkpoints; 0 chooses an interval by the model's size.
        checkpoint_upload_rate: the MB/s at which the checkpoint directory uploads files in the background, or 0 if it
            has stored a file once that is closed. Default: 5 on a FUSE mount that may have a write cache, else 0.
        resume: a checkpoint directory or saved file to resume from, even with other initial weights or data. The
            supervisor replaces it by the checkpoint it chose.
        local_checkpoints: with local steps, a worker of `gradkv join` keeps a copy of the job's checkpoints on its own
            disk, from which its machine can take over the job.
        max_restarts: how many failures the supervisor recovers from. Default: 0, but 10 under Ray.
        dashboard: the port of the dashboard and of `/metrics`, on localhost, or `off`. Default: any free port.
        imports: modules that servers import, separated by commas, to register optimizers and codecs.
        remote_workers: how many workers of `gradkv launch` join from other machines.
        local_steps: the settings of the callback that `gradkv launch --local-steps` attaches; launchers set it.
        timings: for tests and benchmarks, a model that replaces the measured times of steps and links, as JSON.
        trace: a file that records what servers and workers do in each round, for viewing in Perfetto.
        progress: how a worker shows a long transfer: `bar`, `log`, `off`, or `auto` for a bar on terminals only.
        log: the log level: debug, info, warning, error or critical.

    Example:
        import kvstore

        config = kvstore.Config(timeout=120.0)
        print(config.timeout, config.heartbeat)  # 120.0 1.0
    """

    role: Role = Role.WORKER
    root_uri: str = ""
    root_port: Annotated[int, msgspec.Meta(ge=0, le=65535)] = 0
    num_workers: Annotated[int, msgspec.Meta(ge=0, le=4096)] = 0
    num_servers: Annotated[int, msgspec.Meta(ge=0, le=4096)] = 0
    min_workers: Annotated[int, msgspec.Meta(ge=0, le=4096)] = 0
    max_workers: Annotated[int, msgspec.Meta(ge=0, le=4096)] = 0
    initial_workers: Annotated[int, msgspec.Meta(ge=0, le=4096)] = 0
    interface: str = ""
    node_host: str = ""
    bind_host: str = ""
    port: str = ""
    gateway_port: str = ""
    gateway: bool = False
    proxy: str = ""
    worker_id: Annotated[int, msgspec.Meta(ge=0)] | None = None
    server_id: Annotated[int, msgspec.Meta(ge=0)] | None = None
    local_rank: Annotated[int, msgspec.Meta(ge=0)] | None = None
    job: str = ""
    transport: TransportName = TransportName.AUTO
    insecure: bool = False
    secret: str = ""
    heartbeat: Duration = 1.0
    dead_after: Duration = 30.0
    timeout: Duration = 60.0
    peer_timeout: Duration | None = None
    join_timeout: Duration | None = None
    grace: Annotated[float, msgspec.Meta(ge=0, le=MAX_POSITIVE_SETTING), SECONDS.meta] | None = None
    retry: Duration = 5.0
    chunk_elements: Annotated[int, msgspec.Meta(ge=64, le=1 << 26, multiple_of=64), ELEMENTS.meta] = 262_144
    message_bytes: Size = 4 << 20
    credit_bytes: Size = DEFAULT_CREDIT
    queue_bytes: Size = 256 << 20
    checksum: bool = False
    lossless_pulls: bool = True
    staleness: Annotated[int, msgspec.Meta(ge=0, le=2**31)] | None = None
    on_stale: OnStale = OnStale.BLOCK
    smoothness: Positive | None = None
    rate_limit: Annotated[Positive, MEGABYTES_PER_SECOND.meta] | None = None
    checkpoint_dir: str = ""
    checkpoint_every: Annotated[int, msgspec.Meta(ge=0)] = 0
    checkpoint_upload_rate: (
        Annotated[float, msgspec.Meta(ge=0, le=MAX_POSITIVE_SETTING), MEGABYTES_PER_SECOND.meta] | None
    ) = None
    resume: str = ""
    local_checkpoints: bool = True
    max_restarts: Annotated[int, msgspec.Meta(ge=0)] | None = None
    dashboard: int | str = ""
    imports: str = ""
    remote_workers: Annotated[int, msgspec.Meta(ge=0)] = 0
    local_steps: str = ""
    timings: str = ""
    trace: str = ""
    progress: ProgressMode = ProgressMode.AUTO
    log: str = "warning"

    def __repr__(self) -> str:
        """Return all settings except the secret and the proxy with its password, which must not get into logs."""
        hidden = ("secret", "proxy")
        shown = (f"{name}={getattr(self, name)!r}" for name in self.__struct_fields__ if name not in hidden)
        return f"Config({', '.join(shown)})"

    @property
    def modules(self) -> tuple[str, ...]:
        """The module names in `imports`, split at commas and spaces."""
        return tuple(self.imports.replace(",", " ").split())

    @property
    def dashboard_port(self) -> int | None:
        """The dashboard's port: 0 for any free port, or None if the dashboard is off."""
        return None if self.dashboard == "off" else int(self.dashboard or 0)

    @property
    def signal_grace(self) -> float:
        """The grace period after a signal, in seconds: `grace` if it is set, and otherwise twice `timeout`.

        That default leaves time to save after a call that waits for `timeout`.
        """
        return 2 * self.timeout if self.grace is None else self.grace

    @property
    def limits(self) -> Limits:
        """Wire limits: a frame holds at most one chunk of 8-byte elements, plus room for a codec's own overhead.

        The frame limit is `8 * chunk_elements + 65536` bytes, or the default of `Limits` if that is larger.
        """
        return Limits(frame=max(Limits.frame, self.chunk_elements * 8 + 65536))

    @property
    def longest_message(self) -> float:
        """The size limit of a message, in bytes: `8 + num_workers` frames, but at least `LONG_MESSAGE`.

        The longest messages hold a chunk's state: a few arrays, and one more per worker. A job without servers has an
        infinite limit, because it sends a part of a model of any size as one message.
        """
        return max(LONG_MESSAGE, (8 + self.num_workers) * self.limits.frame) if self.num_servers else math.inf


_FLAGS = {"root_uri": "--root-uri", "root_port": "--root-port", "num_workers": "--workers", "num_servers": "--servers"}
"""The flags of `gradkv scheduler` and `gradkv server` for the required settings."""
_OF_MXNET = {
    "role": "DMLC_ROLE",
    "root_uri": "DMLC_PS_ROOT_URI",
    "root_port": "DMLC_PS_ROOT_PORT",
    "num_workers": "DMLC_NUM_WORKER",
    "num_servers": "DMLC_NUM_SERVER",
    "interface": "DMLC_INTERFACE",
    "node_host": "DMLC_NODE_HOST",
    "worker_id": "DMLC_WORKER_ID",
    "server_id": "DMLC_SERVER_ID",
}
"""The settings whose environment variables have MXNet's names."""
_NAMED = {**_OF_MXNET, "imports": "KVSTORE_IMPORT"}  # The latter is named after the flag `--import`.
"""The settings whose variable is not `KVSTORE_` followed by the field's name."""
ENVIRONMENT = {name: _NAMED.get(name, f"KVSTORE_{name.upper()}") for name in Config.__struct_fields__}
"""The environment variable of each field of `Config`."""
STATE_DIR = "KVSTORE_STATE_DIR"
"""The variable that names a machine's state directory. No launcher passes it on to another machine."""
ALLOW_MISMATCH = "KVSTORE_ALLOW_MISMATCH"
"""The variable that turns the error about a worker's different model or data into a warning."""
ALLOW_SAME_BATCHES = "KVSTORE_ALLOW_SAME_BATCHES"
"""The variable that lets workers train on the same batches, as a benchmark or a test may."""
OTHER_VARIABLES = (
    "KVSTORE_KERNELS",
    "KVSTORE_THREADS",
    "KVSTORE_TOKEN",
    "KVSTORE_DASHBOARD_TOKEN",
    STATE_DIR,
    ALLOW_MISMATCH,
    ALLOW_SAME_BATCHES,
)
"""The valid `KVSTORE_` variables that are not fields of `Config`."""
GOSSIP_PREFIX = "KVSTORE_GOSSIP_"
_OF_KUBERNETES = re.compile(r"_SERVICE_(HOST|PORT)|_PORT(_[0-9]|$)")
"""Matches the variables that Kubernetes sets for each service, whose name may begin with kvstore."""
REQUIRED = ("root_uri", "root_port", "num_workers", "num_servers")
"""The settings without which a process cannot join a job with servers."""
REQUIRED_FOR_GOSSIP = REQUIRED[:3]
"""The required settings of a gossip job, which has no servers and so needs no `num_servers`."""


def environment_of(**settings: object) -> dict[str, str]:
    """Return the environment variables that pass these settings to another process. None values are omitted."""
    fields = {_field_of(name): value for name, value in settings.items() if value is not None}
    return {ENVIRONMENT[name]: _as_text(_tidied(name, value)) for name, value in fields.items()}


def _as_text(value: object) -> str:
    """Format a setting for an environment variable: a timedelta as seconds, and a bool as 0 or 1."""
    if isinstance(value, timedelta):
        return str(value.total_seconds())
    return str(int(value) if isinstance(value, bool) else value)


def _field_of(keyword: str) -> str:
    """Return the name of the `Config` field for a keyword, resolving its spelling.

    An unknown keyword is not refused here.
    """
    return canonical(keyword, tuple(ENVIRONMENT))


def _tidied(name: str, value: object) -> object:
    """Return the normalized value of a free-text setting, and any other value unchanged.

    Addresses, ports and the log level are stripped of whitespace. A boolean `dashboard` becomes 0 or "off", and a
    `timings` mapping becomes JSON. Paths and the secret are left as they are.
    """
    # A number is a port, although 0 and 1 could also be read as booleans. Port 0 means any free port.
    if name == "dashboard" and not (str(value).strip().isdecimal() or read_boolean(value) is None):
        return 0 if read_boolean(value) else "off"
    if name in ("root_uri", "interface", "node_host", "bind_host", "port", "gateway_port", "proxy", "dashboard", "log"):
        return value.strip() if isinstance(value, str) else value
    if name == "timings" and isinstance(value, Mapping):
        return json.dumps(dict(value), separators=(",", ":"), default=float)
    return value


def read_config(
    environment: Mapping[str, str] | None = None, required: tuple[str, ...] = REQUIRED, **settings: object
) -> Config:
    """Build and validate a `Config` from environment variables and keyword arguments.

    Args:
        environment: The variables to read. None means `os.environ`.
        required: The fields that must be given.
        **settings: Values that override the variables. None means not given.

    Raises:
        ConfigError: Required settings are missing. The message lists each with its variable, and the launch command.
            Or a variable is misspelled.
        ParameterError: A value is malformed or out of range.
    """
    environment = os.environ if environment is None else environment
    refuse_misspelled_variables(environment)

    # A blank variable counts as unset, except that a secret may consist of whitespace.
    values: dict[str, object] = {
        name: environment[variable]
        for name, variable in ENVIRONMENT.items()
        if environment.get(variable, "").strip() or (name == "secret" and environment.get(variable))
    }
    values.update((_field_of(name), value) for name, value in settings.items() if value is not None)
    if "timeout" not in values:
        values.setdefault("peer_timeout", _process_group_timeout() or DEFAULT_PEER_TIMEOUT)

    # The advice differs between `gradkv scheduler` or `gradkv server`, which have flags, and a worker's script.
    missing = [name for name in required if name not in values]
    if missing and (role := str(values.get("role", "")).strip().lower()) in (Role.SCHEDULER, Role.SERVER):
        listed = "".join(f"\n  {_FLAGS[name]}  (or {ENVIRONMENT[name]})" for name in missing)
        raise ConfigError(
            f"`gradkv {role}` needs these missing settings:{listed}\n"
            f"To start a whole job on this machine:\n  {LAUNCH_HINT}"
        )
    if missing:
        listed = "\n".join(f"  {ENVIRONMENT[name]}  (or keyword {name}=)" for name in missing)
        command = LAUNCH_HINT.replace("-s 1", "--gossip") if required == REQUIRED_FOR_GOSSIP else LAUNCH_HINT
        raise ConfigError(
            f"this process belongs to no job. To start one on this machine:\n  {command}\n"
            "torchrun and Slurm's srun also work. "
            f"To start each process manually, provide these missing settings:\n{listed}"
        )

    values = {name: _tidied(name, value) for name, value in values.items()}
    config = convert_parameters(Config, values, "a distributed store", ENVIRONMENT)
    _check(config, gossip=required == REQUIRED_FOR_GOSSIP)
    return config


def _process_group_timeout() -> float | None:
    """Return the seconds for which the collectives of PyTorch's default process group wait, if there is one.

    The result is None without such a group, and is capped at `MAX_POSITIVE_SETTING`. PyTorch is not imported.
    """
    dist = sys.modules.get("torch.distributed")
    if not (dist and dist.is_available() and dist.is_initialized()):
        return None
    timeout = timeout_of(dist.group.WORLD)
    if not timeout:
        return None
    return min(timeout.total_seconds(), MAX_POSITIVE_SETTING)


def role_in(environment: Mapping[str, str]) -> str:
    """Return the value of DMLC_ROLE in lower case and without spaces; '' if it is not set."""
    return environment.get(ENVIRONMENT["role"], "").strip().lower()


def refuse_misspelled_variables(environment: Mapping[str, str]) -> None:
    """Raise ConfigError for an unknown KVSTORE_ variable that resembles a known one, or is about checkpoints.

    The job would otherwise train without that setting. Other unknown variables may belong to another program.
    """
    known = (*ENVIRONMENT.values(), *OTHER_VARIABLES)
    for name, value in environment.items():
        is_unknown = name.startswith("KVSTORE_") and name not in known and not name.startswith(GOSSIP_PREFIX)
        if not (is_unknown and value.strip()) or _OF_KUBERNETES.search(name):
            continue

        spelled = re.sub("SNAPSHOT|CKPT", "CHECKPOINT", name)
        suggestion = did_you_mean(spelled, known, "KVSTORE_")
        if suggestion or "CHECKPOINT" in spelled or "RESUME" in spelled:
            remedy = f"rename it to {spelled}" if spelled in known else f"rename or unset it{suggestion}"
            raise ConfigError(f"{name} is set, but gradkv does not read it: {remedy}")
        log.debug("%s is not a known variable and is ignored", name)


def _check(config: Config, gossip: bool) -> None:
    """Raise ParameterError if settings contradict each other, or are invalid in ways that their types allow.

    With `gossip`, the job needs no servers.
    """

    def refused(name: str, allowed: str) -> ParameterError:
        """Return the error for the setting `name`, which names its variable and says what is `allowed`."""
        return wrong_parameter(ENVIRONMENT[name], name, getattr(config, name), allowed)

    # Check the numbers of processes, and this process's rank.
    if config.root_uri and not config.num_workers:
        raise refused("num_workers", "at least 1")
    if config.root_uri and not config.num_servers and not gossip:
        raise refused("num_servers", "at least 1; only 'dist_gossip' runs without servers")
    for name, limit in (("worker_id", config.num_workers), ("server_id", config.num_servers)):
        if limit and (getattr(config, name) or 0) >= limit:
            raise refused(name, f"0 to {limit - 1}, since the job has {limit}")

    # The number of workers may still be 0, since torchrun, Slurm and Ray supply it later.
    if 0 < config.num_workers < config.min_workers:
        raise refused("min_workers", f"0 to {config.num_workers}, the number of workers (-n of `gradkv launch`)")
    if config.root_uri and config.max_workers and (config.max_workers != config.num_workers or not config.min_workers):
        raise refused("max_workers", "0 in this job: only `gradkv launch --max-workers` starts an elastic one")

    if config.secret and len(config.secret) < MIN_SECRET_LENGTH:
        raise refused("secret", f"at least {MIN_SECRET_LENGTH} characters; generate one with: openssl rand -hex 32")
    if config.staleness == 0 and config.on_stale is OnStale.SCALE:
        allowed = "1 or more with KVSTORE_ON_STALE=scale: with 0 every late push would be multiplied by 0"
        raise refused("staleness", allowed)

    # Check the addresses, and then the remaining settings.
    port = str(config.dashboard)
    if port not in ("", "off") and not (port.isdecimal() and int(port) < 1 << 16):
        raise refused("dashboard", "a port from 0 to 65535, or off")
    if config.proxy and not _is_proxy(config.proxy):
        # The message must not show the password.
        shown = re.sub(r"^(\w+://)?.*@", r"\1***@", config.proxy, flags=re.DOTALL)
        allowed = "socks5://[USER:PASSWORD@]HOST:PORT, with special characters percent-encoded, such as %40 for @"
        raise wrong_parameter("--proxy or KVSTORE_PROXY", "proxy", shown, allowed)

    parse_timings(config.timings)
    refuse_url("--checkpoint-dir or KVSTORE_CHECKPOINT_DIR", "checkpoint_dir", config.checkpoint_dir)
    refuse_url("--resume or KVSTORE_RESUME", "resume", config.resume)
    if config.dead_after < 2 * config.heartbeat:
        raise refused("dead_after", f"at least twice KVSTORE_HEARTBEAT, {2 * config.heartbeat}")


def _is_proxy(text: str) -> bool:
    """Return whether `text` is a socks5 or socks5h URL with a host and a port."""
    try:
        url = urlsplit(text)
        return url.scheme in ("socks5", "socks5h") and bool(url.hostname and url.port)
    except ValueError:
        return False


class Throttle:
    """A rate limiter for log messages, which logs at most one line per `seconds`.

    The next line that it logs says how many were suppressed.
    """

    def __init__(self, seconds: float, clock: Callable[[], float] = time.monotonic) -> None:
        """Allow one line per `seconds` on `clock`. The first message is logged immediately."""
        self._seconds = seconds
        self._clock = clock
        self._next = -math.inf
        self._left_out = 0

    def log(self, text: str, *arguments: object, level: int = logging.WARNING, traceback: bool = False) -> None:
        """Log the message, or only count it if the last one was logged too recently.

        With `traceback`, the exception that is being handled is logged too.
        """
        now = self._clock()
        if now < self._next:
            self._left_out += 1
            return

        suffix = f" ({self._left_out} similar messages suppressed)" if self._left_out else ""
        self._next = now + self._seconds
        self._left_out = 0
        log.log(level, text + suffix, *arguments, exc_info=traceback)


def checked_level(name: str) -> str:
    """Return the upper-case name by which `logging` knows a level. Raises ParameterError if it is not in `LEVELS`."""
    level = canonical(name, LEVELS)
    if level not in LEVELS:
        raise wrong_parameter(ENVIRONMENT["log"], "log", name, ", ".join(LEVELS))
    return level.upper()


def set_log_level(name: str) -> None:
    """Set the level of the `kvstore` logger, unless the application has set one, and make its messages visible.

    Raises ParameterError if `name` is not in `LEVELS`.
    """
    level = checked_level(name)
    if log.level in _OWN_LEVELS:
        log.setLevel(level)
        _OWN_LEVELS.add(log.level)
    show_messages()
