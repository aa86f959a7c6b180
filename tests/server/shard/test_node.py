"""A server's state machine: membership beside the shard, status for people, the end of the job, imported modules."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

import numpy as np
import pytest

from kvstore.checkpoint.periodic import write_part
from kvstore.compression.policy import CompressionPolicy, policy_to_json
from kvstore.errors import ConfigError, ProtocolError, ServerError
from kvstore.network.messages import (
    Ack,
    AskStatus,
    Assign,
    AssignEntry,
    Beat,
    Failed,
    GetPiece,
    Leave,
    PutPiece,
    SetCompression,
    SetOptimizer,
    Start,
    Status,
    TakeSnapshot,
)
from kvstore.optimizer.spec import make_spec, spec_to_json
from kvstore.runtime.state_machine import SCHEDULER, Adopt, Send
from kvstore.server.shard.checkpoint.periodic import PartWriter
from kvstore.server.shard.node import ServerStateMachine, import_modules
from tests.server.shard.conftest import f

MakeCluster = Callable[..., Any]


def status(server: ServerStateMachine, keys: bool = False) -> Status:
    (action,) = server.receive("tool", AskStatus(sequence=3, keys=keys), (), 0.0)
    assert isinstance(action, Send)
    assert isinstance(action.message, Status)
    assert (action.to, action.message.sequence) == ("tool", 3)
    return action.message


def test_status_reports_totals_and_keys(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(workers=2, servers=1)
    cluster.init("w", np.zeros(100, np.float32))
    cluster.set_optimizer("test")
    for worker in cluster.workers:
        worker.push("w", np.ones(100, np.float32), type="2bit", threshold=1.0)
    cluster.pull_all("w")
    server = cluster.simulator.machine("server-0")
    reported = status(server)
    assert (reported.role, reported.rank, reported.job, reported.num_workers, reported.num_servers) == (
        "server",
        0,
        "job",
        2,
        1,
    )
    assert reported.keys == []
    received = 2 * (16 + 12)  # two chunks of 64 and 36 elements, 2 bits each, in whole words
    assert reported.totals == {
        "keys": 1,
        "elements": 100,
        "raw_bytes": 800,
        "received_bytes": received,
        "pulled_bytes": 800,
        "sent_share": 1.0,
        "rounds": 1,
        "arriving_chunks": 0,
        "dropped_pushes": 0,
        "scaled_pushes": 0,
    }
    assert '"name":"test"' in str(reported.optimizer)
    reported = status(server, keys=True)
    assert reported.keys == ["w"]
    assert reported.per_key == {
        "chunks": [2], "elements": [100], "rounds": [1], "raw_bytes": [800], "received_bytes": [received],
        "sent_share": [1.0], "pulled_bytes": [800],
    }  # fmt: skip


def test_status_before_the_job_has_started(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(workers=1, servers=1)
    fresh = cluster.server(None)
    assert (status(fresh).job, status(fresh).totals["keys"]) == ("", 0)


def test_server_leaves_when_the_last_worker_has(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(workers=2, servers=1)
    server = cluster.simulator.machine("server-0")
    cluster.workers[0].leave()
    cluster.simulator.run(3.0)
    assert not server.finished
    cluster.simulator.kill("worker-1")
    cluster.run_until(lambda: server.finished, 9.0, "the server's end")
    assert server.member.error is None
    assert isinstance(server.member._leave, Leave)


def test_server_that_loses_the_scheduler_ends_with_the_error(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(workers=1, servers=1)
    server = cluster.simulator.machine("server-0")
    cluster.simulator.kill(SCHEDULER)
    cluster.run_until(lambda: server.finished, 9.0, "the server's end")
    assert (server.member.error.role, server.member.error.rank) == ("scheduler", 0)


def test_beats_go_on(make_cluster: MakeCluster) -> None:
    server = make_cluster(workers=1, servers=1).simulator.machine("server-0")
    assert Send(SCHEDULER, Beat()) in server.tick(5000.0)
    assert server.unreachable("worker-0", 5000.0) == []


def test_modules_are_imported_by_name() -> None:
    import_modules(["json", "kvstore.optimizer.spec"])
    with pytest.raises(ConfigError, match="--import no_such_module: ModuleNotFoundError"):
        import_modules(["json", "no_such_module"])


def test_a_worker_that_learned_of_the_start_first_is_answered_once_the_server_has(make_cluster: MakeCluster) -> None:
    """An answer without the job's id is refused: what the worker had asked for came only with its repeat."""
    server = make_cluster(workers=1, servers=1).server(None)
    entry = AssignEntry("w", (2,), "float32", 1, True)
    assert server.receive("w0", Assign(sequence=7, rank=0, entries=[entry], timeout=5.0), [bytes(8)], 0.0) == []
    assert server.receive("w0", SetCompression(sequence=8, rank=0, params="nonsense"), (), 0.0) == []
    adopt, done, refused = server.receive(SCHEDULER, Start(job="j", rank=0, servers=["memory://server-0"]), (), 1.0)
    assert adopt == Adopt("j")
    assert done == Send("w0", Ack(sequences=[7]))
    assert isinstance(refused, Send) and isinstance(refused.message, Failed) and refused.message.sequence == 8


def test_everybody_is_served_while_kernels_compile(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(workers=1, servers=1)
    compiling: list[Future[None]] = []

    def compile_kernels(_: object) -> Future[None]:
        compiling.append(Future())
        return compiling[-1]

    server = ServerStateMachine(cluster.config, cluster.server(0).member, compile_kernels=compile_kernels)
    server.receive(SCHEDULER, Start(job="job", rank=0, servers=["memory://server-0"]), (), 0.0)
    first, second = (policy_to_json(CompressionPolicy.parse({"type": "2bit", "threshold": size})) for size in (1, 2))
    assert server.receive("a", SetCompression(sequence=1, rank=0, params=first), (), 0.0) == []
    assert server.receive("a", SetCompression(sequence=2, rank=0, params=second), (), 0.0) == []
    optimizer = SetOptimizer(sequence=3, rank=0, turn=1, spec=spec_to_json(make_spec("sgd")), timeout=1.0)
    assert server.receive("a", optimizer, (), 0.0) == [Send("a", Ack(sequences=[3]))]
    assert status(server).compression is None

    assert not any(isinstance(action, Send) and action.to == "a" for action in server.tick(1.0))
    compiling[0].set_result(None)
    compiling[1].set_exception(RuntimeError("no compiler"))
    answers = [action for action in server.tick(2.0) if isinstance(action, Send) and action.to == "a"]
    assert answers[0] == Send("a", Ack(sequences=[1]))
    assert isinstance(failed := answers[1].message, Failed)
    assert failed.sequence == 2 and "no compiler" in failed.failure.text
    assert status(server).compression == first


@pytest.mark.slow
def test_a_server_that_is_ended_does_not_wait_for_a_silent_scheduler() -> None:
    program = """
import sys
from kvstore.config import Config
from kvstore.server.shard import node
node.FLUSH = 600.0
sys.exit(node.run_server(Config(role=node.Role.SERVER, root_uri="127.0.0.1", root_port=int(sys.argv[1]))))
"""
    with socket.create_server(("127.0.0.1", 0)) as scheduler:
        scheduler.settimeout(30)
        with subprocess.Popen([sys.executable, "-c", program, str(scheduler.getsockname()[1])]) as server:
            try:
                scheduler.accept()[0].close()
                server.terminate()
                assert server.wait(20) == 143
            finally:
                server.kill()


def snapshot(number):
    return TakeSnapshot(sequence=number, rank=0, round=number, user_state={}, with_model=True)


@pytest.mark.parametrize(
    ("message", "kind", "text"),
    [
        (PutPiece(sequence=1, rank=0, parcel="state", piece=0), ProtocolError, "arrived with 0 frames"),
        (GetPiece(sequence=1, rank=0, parcel="state", piece=0), ServerError, "asked for state too late"),
        (snapshot(1), ConfigError, "has no checkpoint directory"),
    ],
)
def test_a_request_that_cannot_be_served_is_refused(make_cluster, message, kind, text):
    server = make_cluster(workers=1, servers=1).simulator.machine("server-0")
    with pytest.raises(kind, match=text):
        server.receive("worker-0", message, (), 0.0)


@pytest.mark.parametrize(("key", "text"), [("x", "not on this server"), ("w", "already past round 0")])
def test_a_checkpoint_of_an_unknown_key_or_a_past_round_is_refused(w, key, text):
    for rank in range(2):
        w.push(rank, "w", 1, f(1, 1))
    with pytest.raises(ProtocolError, match=text):
        PartWriter(lambda write: None).take(snapshot(0), {key: 0}, w.shard, write_part)


def test_a_later_checkpoint_replaces_one_that_is_incomplete(w):
    w.assign("v", f(0, 0))
    writes = []
    writer = PartWriter(writes.append)
    first = writer.take(snapshot(1), {"w": 1}, w.shard, write_part)
    writer.take(snapshot(2), {"v": 2}, w.shard, write_part)
    assert "round 2 was requested before this one was written" in str(first.exception(0))
    for rank in range(2):
        w.push(rank, "w", 1, f(1, 1))
    assert writes == []
