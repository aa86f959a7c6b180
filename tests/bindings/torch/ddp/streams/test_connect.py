"""Choosing between collectives and streams, with the ranks as threads that have real gateways on loopback."""

import os
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest.mock import Mock

import pytest

from kvstore.errors import AddressError, KVStoreError, ParameterError
from kvstore.network.tunnel import LinkStatus, Tunnel

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch.ddp.reduce.channel import CollectiveChannel  # noqa: E402
from kvstore.bindings.torch.ddp.streams import connect  # noqa: E402
from kvstore.bindings.torch.ddp.streams.channel import StreamChannel  # noqa: E402

pytestmark = pytest.mark.slow
TIMEOUT = timedelta(seconds=60)


class Network:
    """Ranks on machines of their own, 0.1 s apart. The gateways of the `hidden` ranks refuse connections."""

    def __init__(self, monkeypatch):
        self.hidden, self.tunnels, self.own = set(), [], threading.local()
        network = self

        class Watched(Tunnel):
            def __init__(self, *arguments):
                super().__init__(*arguments)
                network.tunnels.append(self)

            def serve(self, listener):
                if network.own.rank not in network.hidden:
                    super().serve(listener)

        monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
        monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
        monkeypatch.setattr(connect, "Tunnel", Watched)
        monkeypatch.setattr(connect, "_CONNECT_SECONDS", 60)
        monkeypatch.setattr(connect, "host_fingerprint", lambda: str(self.own.rank))
        monkeypatch.setenv("KVSTORE_TIMINGS", '{"round_trip": 0.1}')

    def kinds(self, count, collectives=CollectiveChannel):
        """Connect the ranks, check that each receives from all, and return the classes of their channels."""
        store, done = torch.distributed.HashStore(), threading.Barrier(count)

        def run(rank):
            self.own.rank, gloo = rank, torch.distributed.ProcessGroupGloo
            options = gloo._Options()
            options._devices, options._timeout = [gloo.create_device(hostname="127.0.0.1")], TIMEOUT
            backend = gloo(store, rank, count, options)
            channel = connect.fastest_channel(collectives(backend), TIMEOUT)
            assert channel.all_gather_numbers([10 * rank]) == [[10 * other] for other in range(count)]
            done.wait(60)
            channel.close()
            if isinstance(channel, StreamChannel):
                channel._pump._thread.join()
            return StreamChannel if isinstance(channel, StreamChannel) else CollectiveChannel

        with ThreadPoolExecutor(count) as threads:
            kinds = set(threads.map(run, range(count)))
        assert all(tunnel._process.poll() is not None for tunnel in self.tunnels), "a relay is still running"
        return kinds


@pytest.fixture
def network(monkeypatch):
    return Network(monkeypatch)


def busy(*round_trips):
    """Return a kind of channel that measures these round trips, and then always the last one."""

    class Busy(CollectiveChannel):
        calls = 0

        def round_trip(self):
            self.calls += 1
            return round_trips[: self.calls][-1]

    return Busy


def test_near_ranks_start_no_relay(network, monkeypatch):
    monkeypatch.setenv("KVSTORE_TIMINGS", '{"round_trip": 0.004}')
    assert (network.kinds(2), network.tunnels) == ({CollectiveChannel}, [])


def test_ranks_that_were_busy_at_first_start_no_relay(network, monkeypatch):
    monkeypatch.delenv("KVSTORE_TIMINGS")
    assert (network.kinds(2, busy(0.02, 0.03, 0.01, 0.004)), network.tunnels) == ({CollectiveChannel}, [])


def test_the_ranks_of_one_busy_machine_start_no_relay(network, monkeypatch):
    monkeypatch.setattr(connect, "host_fingerprint", lambda: "the same")
    assert (network.kinds(2), network.tunnels) == ({CollectiveChannel}, [])


@pytest.mark.parametrize(("round_trip", "kind"), [(0.004, CollectiveChannel), (0.1, StreamChannel)])
def test_busy_ranks_keep_collectives_if_their_streams_are_near(network, monkeypatch, caplog, round_trip, kind):
    class Measured(connect.Tunnel):
        def status(self, *arguments):
            status = super().status(*arguments)
            return LinkStatus(status.connected, round_trip, status.connections, status.problem)

    monkeypatch.delenv("KVSTORE_TIMINGS")  # a model has one distance, and no measurements that disagree
    monkeypatch.setattr(connect, "Tunnel", Measured)
    assert (network.kinds(2, busy(0.1)), caplog.messages) == ({kind}, [])


@pytest.mark.parametrize(("count", "hidden"), [(2, 0), (3, 1)])
def test_one_rank_may_be_unreachable(network, count, hidden):
    network.hidden = {hidden}
    assert network.kinds(count) == {StreamChannel}


def test_all_keep_collectives_if_one_pair_cannot_connect(network, monkeypatch, caplog):
    monkeypatch.setattr(connect, "_CONNECT_SECONDS", 0)
    network.hidden = {0, 1}
    assert network.kinds(3) == {CollectiveChannel}
    assert len(caplog.messages) == 2, "ranks 0 and 1 warn once each"
    for text in ("ranks 0 and 1 cannot open", "Rank 1 cannot reach tcp://127.0.0.1:", "KVSTORE_GATEWAY_PORT"):
        assert text in caplog.messages[0]


def test_ranks_listen_on_the_given_port_and_interface(network, monkeypatch, caplog):
    monkeypatch.setattr(connect, "_CONNECT_SECONDS", 0)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        monkeypatch.setenv("KVSTORE_GATEWAY_PORT", str(taken.getsockname()[1]))
        assert network.kinds(2) == {CollectiveChannel}
    port = os.environ["KVSTORE_GATEWAY_PORT"]
    assert f"Rank 0 does not listen: cannot listen on tcp://127.0.0.1:{port}: Address already" in caplog.messages[0]
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "missing0,lo")
    assert network.kinds(2) == {CollectiveChannel}
    assert "Rank 0 does not listen: it has no address on interface 'missing0'" in caplog.messages[-1]


def test_a_malformed_port_is_refused(network, monkeypatch):
    monkeypatch.setenv("KVSTORE_GATEWAY_PORT", "many")
    with pytest.raises(ParameterError, match="KVSTORE_GATEWAY_PORT"):
        connect._settings()


@pytest.mark.parametrize("setting", ["lo", "=lo", "missing,l"])
def test_nccls_choice_of_loopback_is_respected(monkeypatch, setting):
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", setting)
    assert connect.chosen_interface() == "lo"
    monkeypatch.delenv("MASTER_ADDR", raising=False)
    assert connect.own_host("secret") == "127.0.0.1"


def test_gloos_interface_takes_precedence_over_nccls(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "missing0")
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", "lo")
    with pytest.raises(AddressError, match="no address on interface 'missing0'"):
        connect.own_host("secret")


def test_ranks_without_a_relay_keep_collectives(network, monkeypatch, caplog):
    monkeypatch.setattr(connect, "Tunnel", Mock(side_effect=KVStoreError("too many processes")))
    assert network.kinds(2) == {CollectiveChannel}
    assert "Rank 0 does not listen: too many processes" in caplog.text
    monkeypatch.delattr(socket, "send_fds")
    assert network.kinds(2) == {CollectiveChannel}
    assert "Rank 0 does not listen: its operating system has no Unix sockets" in caplog.text


def test_the_host_name_serves_without_a_master_or_an_interface(monkeypatch):
    monkeypatch.delenv("MASTER_ADDR", raising=False)
    monkeypatch.setattr(connect, "chosen_interface", lambda: "")
    monkeypatch.setattr(connect, "advertised_host", lambda config: f"towards {config.root_uri}")
    assert connect.own_host("secret") == f"towards {socket.gethostname()}"
