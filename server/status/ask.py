"""Asks a job's processes for their status, and diagnoses why one does not answer."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from kvstore.config import ENVIRONMENT, Config
from kvstore.errors import AddressError, JoinError, KVStoreError, OperationTimeoutError
from kvstore.network.addresses import GATEWAY, choose_endpoint, host_name, join_tcp, scheduler_endpoint, split_tcp
from kvstore.network.messages import AskStatus, Failed, ProcessStatus, Status
from kvstore.network.wire import Wire
from kvstore.server.launch.processes.output import name
from kvstore.shared_types import Role

T = TypeVar("T")
GONE = ("left", "lost", "vacant")
"""The states of a process that no longer answers."""
NEEDS_SECRET = (
    "if `gradkv launch` has printed a token, run `gradkv join TOKEN -- gradkv status`. Otherwise give this command the "
    "same KVSTORE_SECRET or KVSTORE_INSECURE as the job"
)


@dataclass(frozen=True)
class JobStatus:
    """The scheduler's status of a job, and for each server's rank its status or the error of asking it."""

    scheduler: Status
    servers: dict[int, Status | KVStoreError]

    @property
    def answers(self) -> dict[int, Status]:
        """The status of each server that answered, by rank."""
        return {rank: answer for rank, answer in sorted(self.servers.items()) if isinstance(answer, Status)}


@dataclass(frozen=True)
class Finding:
    """The result of checking one process. `hint` says what to do if it is not `ok`."""

    role: Role
    rank: int
    ok: bool
    text: str
    hint: str = ""


@dataclass
class _Check:
    """The state of checking one process on a thread of its own.

    Attributes:
        deadline: The monotonic time by which the check should end.
        resolving: The host name that it is resolving, or "".
    """

    deadline: float
    resolving: str = ""

    def explain(self, result: T | KVStoreError) -> T | KVStoreError:
        """Return `result`, but replace a timeout that struck during name resolution by an error that blames DNS."""
        if isinstance(result, OperationTimeoutError) and (host := self.resolving):
            hint = "DNS is slow or does not respond; raise --timeout, or use an IP address instead of the name"
            return KVStoreError(f"the name {host!r} was not resolved in time", hint=hint)
        return result


def ask_status(endpoint: str, timeout: float = 5.0, *, keys: bool = False, config: Config | None = None) -> Status:
    """Ask the process at `endpoint` for its status, and wait up to `timeout` seconds for the answer.

    This needs no job id. With `keys`, a server also reports on each of its keys.

    Raises:
        JoinError: The process cannot be reached, or refuses the connection, most likely because it has another secret.
        KVStoreError: There was no readable answer in time, or the process answered with this error.
    """
    from kvstore.network.security import why_refused
    from kvstore.network.zmq import ZmqTransport

    config = config or Config()
    wire = Wire(limits=config.limits)
    deadline = time.monotonic() + timeout
    if refused := why_refused(endpoint, config, timeout):
        raise JoinError(f"{refused[0]}: {NEEDS_SECRET}", address=endpoint)

    transport = ZmqTransport(config)
    try:
        transport.connect("peer", endpoint)

        # Send the request once, and wait for its answer. Without one, a known fault of the link explains more than a
        # timeout.
        transport.send("peer", wire.encode(AskStatus(sequence=1, keys=keys)))
        while (seconds_left := deadline - time.monotonic()) > 0:
            for _, frames in transport.receive(seconds_left):
                match wire.decode(frames)[0]:
                    case Status(sequence=1) as status:
                        return status
                    case Failed(failure=failure):
                        raise failure.to_error()
        if problem := transport.link("peer").problem:
            raise JoinError(f"cannot reach {problem}", address=endpoint)
    finally:
        transport.close()
    raise OperationTimeoutError(
        f"no answer from {endpoint} within {timeout:g} s; run `gradkv check` to diagnose (--timeout sets the limit)",
        address=endpoint,
    )


def ask_job(config: Config, timeout: float = 5.0, *, keys: bool = False) -> JobStatus:
    """Ask the scheduler for its status, and then all the live servers that it lists, in parallel.

    If the scheduler does not answer, this raises as `ask_status` does. A server's error is stored in the result
    instead.
    """
    deadline = time.monotonic() + timeout
    scheduler = ask_status(scheduler_endpoint(config), timeout, config=config)

    # The servers get the rest of the time, but at least half a second.
    servers = [process for process in scheduler.processes if process.role is Role.SERVER and process.state not in GONE]
    seconds_left = max(deadline - time.monotonic(), 0.5)
    calls = [partial(ask_status, server.endpoint, seconds_left, keys=keys, config=config) for server in servers]
    answers = run_in_parallel(seconds_left + 0.5, calls)
    return JobStatus(scheduler, {server.rank: answer for server, answer in zip(servers, answers, strict=True)})


def check_job(config: Config, timeout: float = 5.0) -> list[Finding]:
    """Check the scheduler and every process that should be in its job, and return one finding for each.

    The checks run in parallel, and end within `timeout` seconds. If the scheduler cannot be reached, its finding is the
    only one.
    """
    # Import this before the clock starts: on a busy machine, it would use up the time for the answers.
    import kvstore.network.zmq  # noqa: F401

    end = time.monotonic() + timeout

    # Leave some slack, because a check that times out on its own can say why, unlike one that is cut off.
    deadline = end - timeout / 10
    where = f"{ENVIRONMENT['root_uri']} {config.root_uri!r}, {ENVIRONMENT['root_port']} {config.root_port}"
    scheduler_check = _Check(deadline)
    job: Status | KVStoreError = scheduler_check.explain(
        run_in_parallel(timeout, [partial(_reach, None, scheduler_check, config)])[0]
    )
    if isinstance(job, KVStoreError):
        return [_finding(Role.SCHEDULER, 0, KVStoreError(f"{job} ({where})", **job.facts))]
    if job.role is not Role.SCHEDULER:
        text = f"{config.root_uri}:{config.root_port} is {name(job.role, job.rank)} of job {job.job!r}"
        return [Finding(Role.SCHEDULER, 0, False, text, f"set {where} to the scheduler's address")]

    # The scheduler is reachable, so check each process that it lists, and add those that it lacks.
    checks = [(process, _Check(deadline)) for process in job.processes]
    calls = [partial(_check_process, process, job, check, config) for process, check in checks]
    results = zip(checks, run_in_parallel(end - time.monotonic(), calls), strict=True)
    findings = [_finding(process.role, process.rank, check.explain(result)) for (process, check), result in results]
    findings = sorted([*findings, *_missing(job, config)], key=lambda finding: (finding.role, finding.rank))
    return [Finding(Role.SCHEDULER, 0, True, f"reachable; job {job.job!r}"), *findings]


def run_in_parallel[T](seconds: float, calls: Sequence[Callable[[], T]]) -> list[T | KVStoreError]:
    """Run all `calls` on parallel threads for up to `seconds`, and return their results in order.

    A call that raises a `KVStoreError` gives that error, and an unfinished one gives an `OperationTimeoutError`. Name
    resolution cannot be given a deadline, so a thread that hangs in it is left behind, and ends with the process.
    """
    # Each result starts as a timeout, which a call replaces when it ends.
    hint = "the time ran out before a cause was found; raise --timeout"
    results: list[T | KVStoreError] = [OperationTimeoutError("no answer in time (--timeout)", hint=hint)] * len(calls)

    def run(position: int, call: Callable[[], T]) -> None:
        """Store the result of `call`, or its `KVStoreError`, at `position` in the results."""
        try:
            results[position] = call()
        except KVStoreError as error:
            results[position] = error

    threads = [threading.Thread(target=run, args=pair, daemon=True) for pair in enumerate(calls)]
    deadline = time.monotonic() + seconds
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    return list(results)


def _finding(role: Role, rank: int, result: str | KVStoreError) -> Finding:
    """Return a successful `Finding` if `result` is a text, and a failed one with the error's `hint` otherwise."""
    hint = result.facts.get("hint", "") if isinstance(result, KVStoreError) else ""
    return Finding(role, rank, isinstance(result, str), str(result), str(hint))


def _reach(advertised: str | None, check: _Check, config: Config) -> Status:
    """Test the connection to the process at `advertised` (None for the scheduler), and return its status.

    Any failure is raised as a `KVStoreError` with a `hint`.
    """
    endpoint = _connect(advertised, check, config)
    try:
        return ask_status(endpoint, max(check.deadline - time.monotonic(), 0.1), config=config)
    except OperationTimeoutError:
        text = f"{endpoint} accepts connections but does not respond"
        hint = "is another program listening there, or is the process stopped or overloaded?"
    except JoinError as error:
        text, _, hint = str(error).rpartition(": ")
    except KVStoreError as error:
        text = f"{endpoint} responded with an error: {error}"
        hint = "run the same version of gradkv everywhere"
    raise KVStoreError(text, hint=hint)


def _connect(advertised: str | None, check: _Check, config: Config) -> str:
    """Resolve the address `advertised`, test it with a plain connection, and return the endpoint.

    A gateway's endpoint is returned untested, since a tunnel reports its own failures. While the name is being
    resolved, it is kept in `check.resolving`.

    None means the scheduler. The plain connection is needed because ZeroMQ never says why one fails. Any failure is
    raised as a `KVStoreError` with a `hint`.
    """
    check.resolving = host_name(join_tcp(config.root_uri, str(config.root_port)) if advertised is None else advertised)
    try:
        endpoint = choose_endpoint(scheduler_endpoint(config) if advertised is None else advertised, config)
    except AddressError as error:
        hint = "use an IP address, or add the name to DNS or /etc/hosts"
        raise KVStoreError(str(error).removeprefix(f"{config.role}: "), hint=hint) from error
    check.resolving = ""

    if endpoint.startswith(GATEWAY):  # A tunnel does report why it fails.
        return endpoint

    connect_timeout = max(check.deadline - time.monotonic(), 0.1) * 0.8  # Some time must remain for the answer.
    try:
        if endpoint.startswith("ipc://"):
            with socket.socket(socket.AF_UNIX) as unix:
                unix.settimeout(connect_timeout)
                unix.connect(endpoint.removeprefix("ipc://"))
        else:
            host, port = split_tcp(endpoint)
            socket.create_connection((host, int(port)), connect_timeout).close()
        return endpoint
    except ConnectionRefusedError:
        text = f"nothing listens at {endpoint}"
        hint = "is the process running, and is this its port?"
    except TimeoutError:
        text = f"{endpoint} did not accept the connection in time (--timeout)"
        hint = "wrong address, host down, or a firewall in between?"
    except OSError as error:
        text = f"cannot connect to {endpoint}: {error.strerror or error}"
        hint = "is this address reachable from here?"
    raise KVStoreError(text, hint=hint)


def _check_process(process: ProcessStatus, job: Status, check: _Check, config: Config) -> str:
    """Check one process that the scheduler lists, and return a text that describes its state.

    A live server is asked for its status, and a gossip worker's port is tested. Raises `KVStoreError` with a `hint` if
    the process is lost, is unreachable, or belongs to another job.
    """
    if process.state == "vacant":
        return "vacant: a worker may join"

    where = f"pid {process.pid} on {process.host or 'an unknown host'}, last seen {process.age:.1f} s ago"
    if process.state == "lost":
        others = (
            "training continues, and a new worker may join"
            if job.gossip
            else "a job continues only with --max-restarts or --min-workers"
        )
        raise KVStoreError(f"lost: {where}", hint=f"see its log; {others}")

    # A server must answer, and belong to this job.
    if process.role is Role.SERVER and process.state not in GONE:
        try:
            answer = _reach(process.endpoint, check, config)
        except KVStoreError as error:
            raise KVStoreError(f"{error} ({where})", **error.facts) from error
        if (answer.role, answer.job) != (process.role, job.job) and answer.job:
            text = f"{process.endpoint} is {name(answer.role, answer.rank)} of another job, {answer.job!r}"
            raise KVStoreError(text, hint="a leftover process holds this server's port; stop it")
        return f"{process.state}, reachable: {where}"

    if process.endpoint and process.state not in GONE:  # It is a gossip worker, which others have to reach.
        _connect(process.endpoint, check, config)
    return f"{process.state}: {where}"


def _missing(job: Status, config: Config) -> list[Finding]:
    """Return a failed finding for each expected server or worker that has not registered with the scheduler.

    The expected ranks come from the counts in `job`. `config` only chooses the hint.
    """
    known = {(process.role, process.rank) for process in job.processes}
    expected = [(Role.SERVER, rank) for rank in range(job.num_servers)]
    expected += [(Role.WORKER, rank) for rank in range(job.num_workers)]
    hint = f"is it running, and does it have the same {ENVIRONMENT['root_uri']} and {ENVIRONMENT['root_port']}?"
    if config.gateway:
        hint = "has its `gradkv join` command been run, and has its program created the store?"
    text = "has not registered with the scheduler"
    return [Finding(role, rank, False, text, hint) for role, rank in expected if (role, rank) not in known]
