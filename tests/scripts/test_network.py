"""The demo's own network."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.errors import KVStoreError
from scripts.bench.network import HUB_ADDRESS, Network, inside, made

NAME = f"kvstore-test{os.getpid()}"  # others on this machine may run these tests too
needs_root = pytest.mark.skipif(
    os.geteuid() != 0 or not (shutil.which("ip") and shutil.which("tc")), reason="needs root and iproute2"
)


class Broken(Network):
    """The second command fails."""

    def commands(self) -> Iterator[str]:
        yield f"ip netns add {self.hub}"
        yield "ip link set dev no-such-link up"


def test_every_worker_has_its_host_and_a_link_of_its_rate() -> None:
    network = Network("demo", 2)
    commands, limits = list(network.commands()), list(network.limits(12.5))
    assert commands[0] == "ip netns add demo-hub"
    for rank in range(2):
        assert f"ip -n demo-{rank} address add 10.77.0.{rank + 10}/24 dev uplink" in commands
        for place in (f"-n demo-{rank} qdisc replace dev uplink", f"-n demo-hub qdisc replace dev to{rank}"):
            assert sum(place in command and "rate 12.5mbit " in command for command in limits) == 1


@needs_root
@pytest.mark.processes
def test_what_cannot_be_made_is_told_and_removed() -> None:
    with pytest.raises(KVStoreError, match="no-such-link"), made(Broken(NAME, 1)):
        pass
    assert not Path(f"/run/netns/{NAME}-hub").exists()


@needs_root
@pytest.mark.parametrize("latency", [0.0, 0.2])
def test_hosts_reach_the_hub_and_nothing_stays(latency: float) -> None:
    network = Network(NAME, 1, latency)
    try:
        with made(network):
            namespace = Path("/proc/thread-self/ns/net").readlink()
            with inside(network.hub):
                listener = socket.create_server((HUB_ADDRESS, 0))
            assert Path("/proc/thread-self/ns/net").readlink() == namespace
            port = listener.getsockname()[1]
            start = time.monotonic()
            with inside(network.host(0)), socket.create_connection((HUB_ADDRESS, port), 10) as connection:
                assert connection.getsockname()[0] == "10.77.0.10"
            assert time.monotonic() - start >= latency / 2, "there and back over half of the way to another worker"
            listener.close()
    except KVStoreError as error:
        pytest.skip(f"this kernel or container allows no such network: {error}")
    left = subprocess.run(["ip", "netns"], capture_output=True, text=True, check=True).stdout
    assert NAME not in left
    with pytest.raises(FileNotFoundError), inside(network.hub):
        pass
