"""A private network for a job, made of Linux network namespaces: a host per worker, each with its own link.

    hub ── bridge ──┬── link ── worker 0
                    └── link ── NAT router ── worker 1 ...

`tc` limits the rates. If links have latency or loss, hosts send through the hub, which routes each packet through the
sender's TUN device `fromN` and so through `delay.py`. Only root can make a network. It changes nothing outside its
namespaces, and is removed at the end. docs/measured/performance.md describes the profiles.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import shlex
import signal
import struct
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from itertools import product
from pathlib import Path
from typing import Any

from kvstore.errors import KVStoreError

HUB_ADDRESS = "10.77.0.1"
FIRST = "10.77.0.10"
"""The address of worker 0's host, where the scheduler runs too."""
BUFFER = 0.1
"""Seconds of traffic that queue before a link with latency; further packets are dropped."""
_FRAME_BYTES = 1514
_PAIR_QUEUE_BYTES = 65536
"""The least queue between two hosts. On a very slow link, `BUFFER` would not hold TCP's first window."""
_STOCK_BUFFERS = {"tcp_rmem": "4096 131072 6291456", "tcp_wmem": "4096 16384 4194304"}
_NAMESPACES = Path("/run/netns")
_KILL_SECONDS = 30.0
_TUN = Path("/dev/net/tun")
_CLONE_NEWNET = 0x40000000
_TUNSETIFF = 0x400454CA
_TUN_WITHOUT_HEADER = 0x1001
"""IFF_TUN | IFF_NO_PI of tun(4): IP packets and nothing else."""


@dataclass(frozen=True)
class Link:
    """Every host's link.

    `up`, `down`: Mbit/s, 0 for unlimited. `rtt`: seconds from a host to another and back. `loss`: the probability that
    a packet is lost on its way. `congestion`: TCP's congestion control, which no process can change, not even root's;
    None leaves the machine's default. `min_burst`: bytes that an idle link passes at once, however low its rate.
    """

    up: float = 0.0
    down: float = 0.0
    rtt: float = 0.0
    loss: float = 0.0
    congestion: str | None = None
    min_burst: int = 32768

    def scaled(self, factor: float) -> Link:
        """Multiply the rates. The burst shrinks too, or small messages would bypass the limit and the queue grow."""
        min_burst = max(2 * _FRAME_BYTES, round(self.min_burst * factor))
        return replace(self, up=self.up * factor, down=self.down * factor, min_burst=min_burst)

    @property
    def relayed(self) -> bool:
        return bool(self.rtt or self.loss)

    def __str__(self) -> str:
        rates = f"{self.up:g} Mbit/s" + (f" up, {self.down:g} down" if self.up != self.down else "")
        parts = [rates if self.up else "unlimited rate", f"{self.rtt * 1000:g} ms", f"{self.loss * 100:g} % loss"]
        return ", ".join([*parts, *([self.congestion.upper()] if self.congestion else [])])


PROFILES = {
    "near": Link(100, 100, 0.001, 0.0, "cubic"),
    "continent": Link(100, 100, 0.06, 0.0, "cubic"),
    "ocean": Link(100, 100, 0.15, 0.001, "cubic"),
    "home": Link(20, 100, 0.04, 0.005, "cubic"),
    "long-fat": Link(500, 500, 0.15, 0.0, "cubic"),
}


@dataclass(frozen=True)
class Network:
    """`name`: the prefix of its namespaces.

    `nat`: the ranks whose hosts are behind a NAT router, each with the one TCP port that its router forwards, or None.
    A router has no hairpin NAT: its own host cannot use the public address.
    """

    name: str
    workers: int
    link: Link = Link()
    nat: Mapping[int, int | None] = field(default_factory=dict)

    @property
    def hub(self) -> str:
        return f"{self.name}-hub"

    def host(self, rank: int) -> str:
        return f"{self.name}-{rank}"

    def edge(self, rank: int) -> str:
        """The namespace that has a rank's public address: its router, if it has one."""
        return f"{self.host(rank)}-router" if rank in self.nat else self.host(rank)

    def namespaces(self) -> set[str]:
        return {self.hub, *map(self.host, range(self.workers)), *map(self.edge, range(self.workers))}

    def address(self, rank: int) -> str:
        """The public address that a rank has at first."""
        return f"10.77.0.{rank + 10}"

    def plug(self, rank: int, carries: bool) -> str:
        """The command that joins a link to the bridge, or takes it off: then packets are lost, and nobody is told."""
        return f"ip -n {self.hub} link set dev to{rank} {'master hub' if carries else 'nomaster'} up"

    def change_address(self, rank: int, address: str) -> Iterator[str]:
        """Give a rank another public address in 10.77.0.0/24. A router forgets its connections, as after a redial."""
        yield f"ip -n {self.edge(rank)} -4 address flush dev uplink"
        yield from self._public(rank, address)

    def commands(self) -> Iterator[str]:
        for name in sorted(self.namespaces()):
            yield f"ip netns add {name}"
            yield f"ip -n {name} link set dev lo up"
        yield f"ip -n {self.hub} link add hub type bridge"
        yield f"ip -n {self.hub} address add {HUB_ADDRESS}/24 dev hub"
        yield f"ip -n {self.hub} link set dev hub up"
        if self.link.relayed:
            yield _set_ipv4(self.hub, {"ip_forward": "1", "conf/all/rp_filter": "0", "conf/default/rp_filter": "0"})
        for rank in range(self.workers):
            yield _set_ipv4(self.host(rank), _STOCK_BUFFERS)
            yield f"ip -n {self.hub} link add to{rank} type veth peer name uplink netns {self.edge(rank)}"
            yield self.plug(rank, carries=True)
            yield f"ip -n {self.edge(rank)} link set dev uplink up"
            if self.link.relayed:
                yield f"ip -n {self.hub} tuntap add from{rank} mode tun"
                yield f"ip -n {self.hub} link set dev from{rank} txqueuelen 10000 up"
                yield f"ip -n {self.hub} route add default dev from{rank} table {1000 + rank}"
            yield from self._public(rank, self.address(rank))
            if rank in self.nat:
                yield from self._router(rank)
        if self.link.up or self.link.down:
            yield from self.limits(self.link.up, self.link.down)

    def limits(self, up: float, down: float | None = None, ranks: Sequence[int] = ()) -> Iterator[str]:
        """The commands that set the Mbit/s of all links or of some, 0 for unlimited; `down` defaults to `up`."""
        for rank in ranks or range(self.workers):
            for namespace, device, overhead, mbit in (
                (*self._sender(rank), up),
                (self.hub, f"to{rank}", 0, up if down is None else down),
            ):
                burst = max(self.link.min_burst, round(mbit * 500))  # 4 ms: a timer that is late loses nothing
                queue = max(2 * burst, round(mbit * 125_000 * BUFFER)) if self.link.relayed else 1 << 20
                limit = f"tbf rate {mbit}mbit burst {burst} limit {queue} overhead {overhead}" if mbit else "pfifo_fast"
                yield f"tc -n {namespace} qdisc replace dev {device} root {limit}"

    def pair_limits(self, mbit: Sequence[Sequence[float]]) -> Iterator[str]:
        """The commands that limit host i to `mbit[i][j]` Mbit/s towards host j, in place of its own upload rate.

        Pairs with 0, and hosts beyond the matrix, are unlimited. Each pair has its own queue.
        """
        for rank, rates in enumerate(mbit):
            # htb would pass many segments at once if TCP handed them over as one packet.
            yield f"ip -n {self.host(rank)} link set dev uplink gso_max_segs 1"
            namespace, device, overhead = self._sender(rank)
            tc, on = f"tc -n {namespace}", f"dev {device}"
            yield f"{tc} qdisc replace {on} root handle 1: htb"
            for peer, rate in enumerate(rates):
                if rate and peer != rank:
                    name, burst = f"1:{peer + 1:x}", max(_FRAME_BYTES, round(rate * 125))  # 1 ms
                    limit = f"rate {round(rate * 1e6)}bit burst {burst} cburst {burst} overhead {overhead}"
                    queue = max(_PAIR_QUEUE_BYTES, round(rate * 125_000 * BUFFER))
                    yield f"{tc} class add {on} parent 1: classid {name} htb {limit} quantum {_FRAME_BYTES}"
                    yield f"{tc} qdisc add {on} parent {name} bfifo limit {queue}"
                    match = f"protocol ip u32 match ip dst {self.address(peer)}"
                    yield f"{tc} filter add {on} parent 1: {match} flowid {name}"

    def _sender(self, rank: int) -> tuple[str, str, int]:
        """The namespace and device that limit what a host sends, and the bytes that a packet lacks there."""
        # Packets on a TUN device lack the Ethernet header.
        return (self.hub, f"from{rank}", 14) if self.link.relayed else (self.edge(rank), "uplink", 0)

    def _route(self, namespace: str, route: str) -> str:
        lock = f" congctl lock {self.link.congestion}" if self.link.congestion else ""
        return f"ip -n {namespace} route replace {route}{lock}"

    def _public(self, rank: int, address: str) -> Iterator[str]:
        yield f"ip -n {self.edge(rank)} address add {address}/24 dev uplink noprefixroute"
        via = f" via {HUB_ADDRESS} onlink" if self.link.relayed else ""
        yield self._route(self.edge(rank), f"10.77.0.0/24 dev uplink{via}")
        if self.link.relayed:
            yield f"ip -n {self.hub} rule add iif hub from {address} table {1000 + rank}"

    def _router(self, rank: int) -> Iterator[str]:
        router, host, subnet = self.edge(rank), self.host(rank), f"192.168.{rank}"
        yield f"ip -n {router} link add lan type veth peer name uplink netns {host}"
        for namespace, device, number in ((router, "lan", 1), (host, "uplink", 2)):
            yield f"ip -n {namespace} address add {subnet}.{number}/24 dev {device}"
            yield f"ip -n {namespace} link set dev {device} up"
        yield self._route(host, f"default via {subnet}.1")
        yield _set_ipv4(router, {"ip_forward": "1"})
        forward = f"iifname uplink tcp dport {self.nat[rank]} dnat to {subnet}.2;" if self.nat[rank] else ""
        yield (
            f"ip netns exec {router} nft table ip router {{"
            " chain outbound { type nat hook postrouting priority 100; oifname uplink masquerade; };"
            f" chain inbound {{ type nat hook prerouting priority -100; {forward} }};"
            " chain firewall { type filter hook input priority 0; iifname uplink drop; }; }"
        )


def _set_ipv4(namespace: str, settings: dict[str, str]) -> str:
    """Return a command that sets kernel parameters. It does without `sysctl`, which many images lack."""
    script = " && ".join(f"echo {value} >/proc/sys/net/ipv4/{name}" for name, value in settings.items())
    return f"ip netns exec {namespace} sh -c {shlex.quote(script)}"


def execute(commands: Iterable[str]) -> None:
    """Run commands, without a shell. Raises KVStoreError with the one that failed."""
    for command in commands:
        try:
            done = subprocess.run(shlex.split(command), capture_output=True, text=True, check=False)
        except FileNotFoundError as error:
            raise KVStoreError(f"{error.filename} is missing: apt install iproute2") from error
        if done.returncode:
            remedy = "; the network needs root and iproute2, and nftables for NAT"
            raise KVStoreError(f"{command}: {done.stderr.strip()}{remedy}")


@contextmanager
def made(network: Network) -> Iterator[None]:
    """Make the network, and remove it afterwards. Errors: as `execute`."""
    try:
        execute(network.commands())
        with _relaying(network) if network.link.relayed else nullcontext():
            yield
    finally:
        for name in network.namespaces():
            if (_NAMESPACES / name).exists():
                subprocess.run(["ip", "netns", "delete", name], capture_output=True, check=False)


@contextmanager
def _relaying(network: Network) -> Iterator[None]:
    """Run `delay.py` on the hub's TUN devices. Raises KVStoreError if it fails."""
    with ExitStack() as stack:
        with inside(network.hub):
            devices = [stack.enter_context(_TUN.open("r+b", 0)).fileno() for _ in range(network.workers)]
        for rank, device in enumerate(devices):
            fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH", f"from{rank}".encode(), _TUN_WITHOUT_HEADER))
            os.set_blocking(device, False)
        arguments = [Path(__file__).with_name("delay.py"), network.link.rtt / 2, network.link.loss, *devices]
        command, pipe = [sys.executable, "-IS", *map(str, arguments)], subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, pass_fds=devices, start_new_session=True) as relay:
            assert relay.stdout is not None
            if not relay.stdout.readline():
                raise KVStoreError("delay.py did not start; its error is above")
            yield
        if relay.returncode:
            raise KVStoreError(f"delay.py ended with code {relay.returncode}")


class Hosts:
    """Starts the processes of a job on the hosts of a network. `variables` are added to their environment."""

    def __init__(self, network: Network, **variables: str) -> None:
        self.started: list[subprocess.Popen[str]] = []
        self._network = network
        self._cores: list[int] = []
        self._environment = {**os.environ, "GLOO_SOCKET_IFNAME": "uplink", "OMP_NUM_THREADS": "1", **variables}
        self._by_hand = {
            "KVSTORE_INSECURE": "" if "KVSTORE_SECRET" in os.environ else "1", "KVSTORE_TIMEOUT": "600",
            "DMLC_PS_ROOT_URI": FIRST, "DMLC_PS_ROOT_PORT": "9091", "DMLC_NUM_WORKER": str(network.workers),
            "DMLC_NUM_SERVER": str(network.workers), **variables,
        }  # fmt: skip

    def pin(self) -> None:
        """Confine the processes that each host starts from now on to one core; its own, if there are enough."""
        self._cores = sorted(os.sched_getaffinity(0))

    def start_servers(self, count: int | None = None, **streams: Any) -> list[subprocess.Popen[str]]:
        """Start the scheduler, and a server on each host or on the first `count`. Return the servers.

        `streams` are the scheduler's. With a `count`, set DMLC_NUM_SERVER among the variables too.
        """
        command = [sys.executable, "-m", "kvstore.server"]
        self.start(0, [*command, "scheduler"], self._by_hand, **streams)
        with_server = range(count or self._network.workers)
        return [self.start(host, [*command, "server"], self._by_hand) for host in with_server]

    def start_worker(self, rank: int, command: Sequence[str], **streams: Any) -> subprocess.Popen[str]:
        """Start a worker on its host, with pipes for its input and output unless `streams` replaces them."""
        streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE} | streams
        return self.start(rank, command, self._by_hand | {"DMLC_WORKER_ID": str(rank)}, **streams)

    def start(
        self, host: int, command: Sequence[str], variables: dict[str, str] | None = None, **streams: Any
    ) -> subprocess.Popen[str]:
        """Start any command, such as a launcher, without the variables that describe a job."""
        if self._cores:
            command = ["taskset", "--cpu-list", str(self._cores[host % len(self._cores)]), *command]
        with inside(self._network.host(host)):
            self.started.append(
                subprocess.Popen(command, env=self._environment | (variables or {}), text=True, **streams)
            )
        return self.started[-1]

    def pids(self, host: int) -> set[int]:
        """Return the processes on a host, whoever started them."""
        listed = subprocess.run(["ip", "netns", "pids", self._network.host(host)], capture_output=True, check=False)
        return set(map(int, listed.stdout.split())) - {os.getpid()}

    def kill(self, host: int) -> None:
        """Kill all processes on a host. They are suspended first, so that none reacts to the end of another."""
        deadline = time.monotonic() + _KILL_SECONDS
        while (pids := self.pids(host)) and time.monotonic() < deadline:
            for number, pid in product((signal.SIGSTOP, signal.SIGKILL), pids):
                with suppress(ProcessLookupError):
                    os.kill(pid, number)


@contextmanager
def hosts(network: Network, **variables: str) -> Iterator[Hosts]:
    """Yield `Hosts`. At the end, kill what it started and all descendants: torchrun's workers outlive a SIGKILL."""
    job = Hosts(network, **variables)
    try:
        yield job
    finally:
        for process in job.started:
            process.kill()
        for rank in range(network.workers):
            job.kill(rank)
        for process in job.started:
            process.wait()
            for pipe in filter(None, (process.stdin, process.stdout)):
                with suppress(BrokenPipeError):
                    pipe.close()


def traffic(process: int | str = "thread-self") -> tuple[int, int]:
    """Bytes that the host of a process, by default of the caller, has received and sent."""
    line = next(line for line in Path(f"/proc/{process}/net/dev").read_text().splitlines() if "uplink" in line)
    numbers = line.split(":")[1].split()
    return int(numbers[0]), int(numbers[8])


@contextmanager
def inside(namespace: str) -> Iterator[None]:
    """Let this thread, and what it starts, use a namespace's network."""
    with Path("/proc/thread-self/ns/net").open("rb") as before, (_NAMESPACES / namespace).open("rb") as inner:
        _enter(inner.fileno())
        try:
            yield
        finally:
            _enter(before.fileno())


def _enter(network: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(network, _CLONE_NEWNET):
        raise KVStoreError(f"cannot enter a network: {os.strerror(ctypes.get_errno())}")
