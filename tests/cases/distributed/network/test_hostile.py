"""What users of other stores ran into, over real processes: code in messages and files, and who can reach a port."""

from __future__ import annotations

import io
import math
import os
import pickle
import random
import re
import shlex
import socket
import subprocess
import sys
import time
import zipfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np
import psutil
import pytest
import zmq

import kvstore
from kvstore.config import Config
from kvstore.network.messages import (
    AskStatus,
    Assign,
    AssignEntry,
    ChunkEntry,
    JoinHeartbeat,
    Message,
    Pull,
    Push,
    PushEntry,
    Register,
    SetOptimizer,
)
from kvstore.network.security import identify, user_secret
from kvstore.network.wire import Wire
from kvstore.server.status.ask import ask_job, ask_status
from kvstore.shared_types import Limits, Role

pytestmark = pytest.mark.fresh_processes

if TYPE_CHECKING:  # of the prelude that every worker's script begins with
    FOLDER: Path = None  # type: ignore[assignment]
    await_file: Any = None
    caught: Any = None
    tell: Any = None

FLOOD = 100_000
"""At least so many frames are sent to each port."""
NO_PAGE = ["--dashboard", "off"]
ENV = {"KVSTORE_TRANSPORT": "tcp", "KVSTORE_CHUNK_ELEMENTS": "64"}


class Marker:
    """Unpickled, it creates a file."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> Any:
        return os.mkdir, (str(self.path),)


def hostile_messages(job: str, marker: Path, seed: int) -> list[list[bytes]]:
    """Pickles in every place, random bytes, headers cut off or too large, and well-formed nonsense."""
    draw = random.Random(seed)
    code = pickle.dumps(Marker(marker))
    wire = Wire(job=job)

    def frames(message: Message, *payloads: bytes) -> list[bytes]:
        return [bytes(frame) for frame in wire.encode(message, payloads)]

    push = frames(Push(sequence=1, rank=0, entries=[PushEntry("other", 0, 9, "none", {})]), code)
    messages = [[code], [code, code], [b"", code], [code, b"", code], push, [*push, code], [push[0], code, code]]
    messages += [push[:1], [push[0], push[0]], [b""], [b"", b"", b""]]
    messages += [[push[0][:size], code] for size in range(1, len(push[0]), 7)]
    messages += [[draw.randbytes(size)] for size in (1, 2, 10, 100, 1000, 100_000)]
    messages += [[bytes([*push[0][:at], byte ^ 255, *push[0][at + 1 :]]), code] for at, byte in enumerate(push[0])]
    deep = b"\x91" * 100_000  # nested lists
    messages += [[deep], [b"\x81\xa4body" + deep], [b"\xdd\xff\xff\xff\xff"], [b"\xdf\xff\xff\xff\xff"]]
    messages += [[b"\xc6\xff\xff\xff\xff" + code], [b"\x00" * (Limits.header + 1)], [code] * 5000]
    messages += [
        frames(SetOptimizer(sequence=2, rank=0, turn=1, spec=code.decode("latin-1"), timeout=1.0)),
        frames(SetOptimizer(sequence=3, rank=10**6, turn=10**6, spec="{}", timeout=1.0)),
        frames(Push(sequence=4, rank=10**6, entries=[PushEntry("w", 0, 9, "none", {})]), code),
        frames(Push(sequence=5, rank=0, entries=[PushEntry("w", 10**6, 9, "none", {})]), code),
        frames(Push(sequence=6, rank=0, entries=[PushEntry("w", 0, 10**9, "os", {})]), code),
        frames(Pull(sequence=7, rank=0, entries=[ChunkEntry("w", 10**6, 1, 1)], timeout=1.0)),
        frames(Register(role=Role.SERVER, endpoint="tcp://[::1]:9", num_workers=2, num_servers=2, chunk_elements=64)),
        frames(
            Assign(sequence=8, rank=0, timeout=1.0, entries=[
                AssignEntry("big", (1 << 40,), "float32", epoch=1, round=0, sync=True)
            ]), code,
        ),
    ]  # fmt: skip
    return messages


def flood(messages: list[list[bytes]]) -> list[list[bytes]]:
    """Repeat messages until they have `FLOOD` frames. Long ones come last: they end the connection with all in it."""
    return sorted(messages * -(-FLOOD // sum(map(len, messages))), key=lambda frames: len(frames[0]))


def peak_memory(process: psutil.Process) -> int:
    """The most bytes that a process has ever had in memory."""
    return 1024 * int(re.findall(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{process.pid}/status").read_text())[0])


def attack(endpoint: str, messages: list[list[bytes]]) -> None:
    """Send all of it from a socket that knows the user's secret, from strangers, and as bytes that are no ZeroMQ."""
    context = zmq.Context()
    host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
    with context:
        for kind in (zmq.DEALER, zmq.REQ, zmq.ROUTER, zmq.PUSH, zmq.SUB):
            with context.socket(kind) as other:
                other.setsockopt(zmq.LINGER, 0)
                other.connect(endpoint)
        with context.socket(zmq.DEALER) as dealer:
            identify(dealer, user_secret())
            dealer.setsockopt(zmq.LINGER, 2000)
            dealer.setsockopt(zmq.RCVHWM, 0)  # no limit: a socket that is full of answers does not connect again
            dealer.connect(endpoint)
            for message in messages:
                dealer.send_multipart(message)
            # A last frame, too long to be stored, tells when all have left: a slow machine gets the whole attack too.
            sent = dealer.send(bytes(Limits.header + 1), copy=False, track=True)
            assert sent is not None
            sent.wait(60)
    for raw in (b"", b"GET / HTTP/1.1\r\n\r\n", messages[0][0], bytes(1000), b"\xff" * 1000):
        with socket.create_connection((host, int(port))) as connection:
            connection.sendall(raw)


OTHER_USER = """
import os, sys
from kvstore.config import Config
from kvstore.errors import KVStoreError
from kvstore.server.status.ask import ask_status
from kvstore.network.security import FILE, _folders
from kvstore.network import zmq
files = [folder / FILE for folder in _folders()]
"name".encode("idna")  # loads what the other user may be unable to read
os.setgroups([]); os.setgid(65534); os.setuid(65534)
readable = [file for file in files if os.access(file, os.R_OK)]
assert not readable, readable
try:
    print(ask_status(sys.argv[1], 30.0, config=Config(secret="that of another user")))
except KVStoreError as error:
    print(type(error).__name__)
"""


def train_beside_strangers() -> Any:
    kv = kvstore.create("dist_sync")
    kv.init("w", np.zeros(500, np.float32))
    kv.set_optimizer("sgd", learning_rate=1.0, momentum=0.5)
    ones = np.ones(500, np.float32)

    def step() -> list[float]:
        """Return few numbers, so that this worker's memory does not grow with the time that an attack takes."""
        return list(set(kv.pushpull("w", ones).tolist()))

    values = [step()]
    tell(f"ready{kv.rank}")
    while not (FOLDER / "enough").exists():
        values.append(step())
        if kv.rank == 0 and await_file(FOLDER / "attacked", 0.05):  # at most 20 rounds a second, to spare the CPU
            tell("enough")  # told before a barrier and looked for after it: all stop at the same round
        kv.barrier()
    kv.save_optimizer_states(FOLDER / "states")
    kv.barrier()
    refused = [
        [caught(load, FOLDER / name) for load in (kv.load_optimizer_states, kv.load)]
        for name in ("crafted", "crafted.npz", "crafted.pt")
    ]
    values.append(step())
    kv.barrier()
    kv.close()
    momentum, weight, exact = 0.0, 0.0, True
    for value in values:
        momentum = 0.5 * momentum - kv.num_workers
        weight += momentum
        exact = exact and value == [float(np.float32(weight))]
    return [refused, exact, len(values)]


@pytest.mark.slow
def test_nothing_that_arrives_is_executed_and_the_job_goes_on(run_job: Any, tmp_path: Path) -> None:
    marker, seed = tmp_path / "executed", random.randrange(1 << 16)
    with run_job.start(train_beside_strangers, workers=2, servers=2, env=ENV, options=NO_PAGE) as job:
        job.wait_for("ready0")
        job.wait_for("ready1")
        roles = ("scheduler", "server", "worker")
        processes = [process for role in roles for process in job.processes(role)]
        ends = [end for process in processes for end in process.net_connections("tcp")]
        listening = [tuple(end.laddr) for end in ends if end.status == psutil.CONN_LISTEN]
        assert len(listening) == 3 and {host for host, _ in listening} == {"127.0.0.1"}, listening
        (root,) = job.processes("scheduler")[0].net_connections("tcp")[:1]
        config = Config(root_uri="127.0.0.1", root_port=root.laddr.port, num_workers=2, num_servers=2)
        scheduler = ask_job(config, 30.0).scheduler
        messages = flood(hostile_messages(scheduler.job, marker, seed))
        memory = {process: process.memory_info().rss for process in processes}
        for host, port in listening:
            attack(f"tcp://{host}:{port}", messages)
        for host, port in listening:
            assert ask_status(f"tcp://{host}:{port}", 30.0).job == scheduler.job
        deadline, grown = time.monotonic() + 30.0, math.inf
        while grown >= 20e6:  # what has arrived takes memory until it is read
            assert time.monotonic() < deadline, f"a process keeps {grown / 1e6:.0f} MB more than before the attack"
            for host, port in listening:
                assert ask_status(f"tcp://{host}:{port}", 30.0).job == scheduler.job
            grown = max(process.memory_info().rss - before for process, before in memory.items())
        assert max(peak_memory(process) - before for process, before in memory.items()) < 50e6, f"seed {seed}"
        for name in ("crafted", "crafted.npz", "crafted.pt"):
            (job.folder / name).write_bytes(crafted_file(name, marker))
        job.tell("attacked")
        result = job.finish()
    for refused, exact, rounds in result.ok():
        assert exact and rounds >= 2, f"seed {seed}"
        for error in [error for pair in refused for error in pair]:
            assert error is not None and error[0] == "CheckpointError", refused
    assert not marker.exists(), f"seed {seed}"


@pytest.mark.slow
def test_the_port_for_remote_workers_stands_the_same(run_job: Any, tmp_path: Path) -> None:
    messages = hostile_messages("", tmp_path / "executed", seed=1)
    messages += [[bytes(Wire().encode(JoinHeartbeat(run=1, code=-9, leaves=leaves))[0])] for leaves in (False, True)]
    env, options = {**ENV, "KVSTORE_SECRET": user_secret()}, [*NO_PAGE, "--remote-workers", "1", "--host", "127.0.0.1"]
    with run_job.start(train_beside_strangers, workers=2, servers=1, env=env, options=options) as job:
        launcher, deadline = psutil.Process(job.process.pid), time.monotonic() + 60
        while not (invitation := re.search(r"gradkv (join .*)\n", (job.folder / "output").read_text())):
            assert time.monotonic() < deadline
            time.sleep(0.05)
        command = [sys.executable, "-m", "kvstore.server", *shlex.split(invitation[1])]
        with subprocess.Popen(command, cwd=job.folder, env=launcher.environ()) as joined:
            try:
                job.wait_for("ready1")
                (port,) = [end.laddr.port for end in launcher.net_connections() if end.status == psutil.CONN_LISTEN]
                before = launcher.memory_info().rss
                attack(f"tcp://127.0.0.1:{port}", flood(messages))
                assert peak_memory(launcher) < before + 50e6
                job.tell("attacked")
                assert joined.wait(30) == 0
            finally:
                joined.kill()
        assert [exact for _, exact, _ in job.finish().ok()] == [True, True]
    assert not (tmp_path / "executed").exists()


LATE_READER = """
import time
from kvstore.config import Config
from kvstore.network.zmq import ZmqTransport
transport = ZmqTransport(Config(dead_after=100.0))
print(transport.bind("tcp://127.0.0.1:0"), flush=True)
unread = int(input())
deadline = time.monotonic() + 60
while unread:
    assert time.monotonic() < deadline, f"{unread} messages have not come"
    arrived = transport.receive(1.0)
    unread -= len(arrived)
print("all read", flush=True)
input()
"""


@pytest.mark.slow
def test_a_flood_that_has_all_arrived_before_any_of_it_is_read_takes_little_memory() -> None:
    """The worst that a busy machine can do to the two tests above. This bound leaves them 5 MB for the job itself."""
    messages = flood(hostile_messages("job", Path("/" + "x" * 80), seed=1))  # most frames then have 120 bytes
    command, pipe = [sys.executable, "-c", LATE_READER], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as reader:
        try:
            assert reader.stdout is not None
            endpoint, process = reader.stdout.readline().strip(), psutil.Process(reader.pid)
            before = process.memory_info().rss
            attack(endpoint, messages)
            stored = sum(len(frames[0]) <= Limits.header for frames in messages)
            print(stored, file=reader.stdin, flush=True)  # only now does it begin to read
            assert reader.stdout.readline() == "all read\n"
            assert peak_memory(process) - before < 45e6
        finally:
            reader.kill()


def crafted_file(name: str, marker: Path) -> bytes:
    """A file that programs which unpickle state would execute: a pickle, an array of objects, a zip with a pickle."""
    code, file = pickle.dumps(Marker(marker)), io.BytesIO()
    if name.endswith(".npz"):
        np.savez(file, allow_pickle=True, state=np.array([Marker(marker)], dtype=object))
    elif name.endswith(".pt"):
        with zipfile.ZipFile(file, "w") as archive:
            archive.writestr("archive/data.pkl", code)
    return file.getvalue() or code


@pytest.mark.slow
@pytest.mark.skipif(os.getuid() != 0, reason="only root can become another user")
def test_with_the_port_alone_another_user_can_neither_ask_nor_end_anything(run_job: Any) -> None:
    with run_job.start(train_beside_strangers, workers=1, servers=1, env=ENV, options=NO_PAGE) as job:
        job.wait_for("ready0")
        for role in ("scheduler", "server"):
            (port,) = {connection.laddr.port for connection in job.processes(role)[0].net_connections("tcp")
                       if connection.status == psutil.CONN_LISTEN}  # fmt: skip
            asked = [sys.executable, "-c", OTHER_USER, f"tcp://127.0.0.1:{port}"]
            answer = subprocess.run(asked, capture_output=True, text=True, timeout=60, check=False)
            assert answer.stdout.strip() == "JoinError", answer
            assert ask_status(f"tcp://127.0.0.1:{port}", 30.0).role == role, "this user can"
        for name in ("crafted", "crafted.npz", "crafted.pt"):
            (job.folder / name).write_bytes(b"")
        job.tell("attacked")
        job.finish().ok()


def test_the_pickle_of_these_tests_would_do_harm(tmp_path: Path) -> None:
    pickle.loads(pickle.dumps(Marker(tmp_path / "executed")))  # noqa: S301
    assert (tmp_path / "executed").exists()


def test_the_hostile_messages_are_what_they_say(tmp_path: Path) -> None:
    messages = hostile_messages("job", tmp_path, 1)
    readable = []
    for message in messages:
        try:
            readable.append(type(Wire().decode(message)[0]))
        except kvstore.KVStoreError:
            continue
    assert {Push, Pull, Assign, SetOptimizer, Register} <= set(readable) and len(readable) < len(messages) / 2
    assert msgspec.msgpack.decode(Wire().encode(AskStatus(sequence=1))[0])["v"]
