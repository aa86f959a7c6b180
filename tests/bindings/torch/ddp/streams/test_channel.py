"""The all-reduce over streams, with the ranks as threads: on a simulated network, and over pairs of sockets."""

import itertools
import math
import socket
import struct
import threading

import pytest

from kvstore.errors import MismatchError, NonFiniteError, OperationTimeoutError, PeerLostError
from tests.cases.garbage import flat_memory

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch.ddp.reduce.reducer import Reducer, parse_policy  # noqa: E402
from kvstore.bindings.torch.ddp.streams import channel  # noqa: E402
from kvstore.bindings.torch.ddp.streams.mailbox import Mailbox  # noqa: E402
from tests.bindings.torch.ddp.reduce.test_all_reduce import AUTO, Ranks, drawn, same  # noqa: E402

pytestmark = pytest.mark.slow


class Distant(Ranks):
    def __init__(self, count, params=AUTO, timeout=60):
        settings = params if isinstance(params, list) else [params] * count
        self.reducers = [Reducer(parse_policy(setting), rank, count) for rank, setting in enumerate(settings)]
        self.released = [threading.Event() for _ in range(count)]
        self.channels = [
            channel.StreamChannel(rank, streams, timeout, 60, self.released[rank].set)
            for rank, streams in enumerate(self.streams(count))
        ]
        for reducer, own in zip(self.reducers, self.channels, strict=True):
            reducer.connect_by(lambda own=own: own)

    def streams(self, count):
        streams = [{} for _ in range(count)]
        for one, other in itertools.combinations(range(count), 2):
            streams[one][other], streams[other][one] = socket.socketpair()
        return streams


class Simulated(Distant):
    """Once `held`, bytes cross the network only in `hop`."""

    def __init__(self, count, monkeypatch):
        self.held, self.lock, self.mailboxes, self.arrivals = False, threading.Lock(), {}, {}
        network = self

        class Pump:
            def __init__(self, rank, streams, timeout, *_):
                self.rank, network.mailboxes[rank] = rank, Mailbox(rank, streams, timeout)

            def put(self, request):
                with network.lock:
                    network.arrivals[self.rank, request.tag] = request.arrival
                    network.mailboxes[self.rank].begin(request.tag, request.messages, request.most, 0)
                    if not network.held:
                        network.deliver()

            def stop(self):
                pass

        monkeypatch.setattr(channel, "_Pump", Pump)
        super().__init__(count)

    def streams(self, count):
        return [dict.fromkeys(set(range(count)) - {rank}) for rank in range(count)]

    def deliver(self):
        for sender, receiver in itertools.permutations(self.mailboxes, 2):
            while data := self.mailboxes[sender].unsent(receiver):
                self.mailboxes[receiver].received(sender, data, 0)
                self.mailboxes[sender].sent(receiver, len(data), 0)
        for rank, mailbox in self.mailboxes.items():
            for tag, outcome in mailbox.take_outcomes().items():
                self.arrivals.pop((rank, tag)).set_result(outcome)

    def hop(self):
        """Deliver all that the ranks can send without hearing from each other, and let them react."""
        self.settle()
        with self.lock:
            self.deliver()
        self.settle()

    def settle(self):
        for reducer in self.reducers:
            reducer._thread.submit(int).result()


def rows(rank):
    return torch.sparse_coo_tensor([[rank, 7]], torch.full((2, 3), 6.0), (9, 3), check_invariants=True)


@pytest.mark.parametrize(("count", "sparse", "hops"), [(2, False, 1), (3, False, 2), (2, True, 2), (3, True, 2)])
@pytest.mark.parametrize("buckets", [1, 12])
def test_a_step_crosses_the_network_once_for_each_stage(count, sparse, hops, buckets, monkeypatch):
    monkeypatch.setattr(channel, "_SEGMENT_ELEMENTS", 1000)
    ranks = Simulated(count, monkeypatch)
    ranks.mean(drawn(count))
    ranks.held, jobs = True, []
    for bucket in range(buckets):
        tensors = drawn(count, {f"{bucket}.{layer}": (64, 64) for layer in range(3)})
        jobs += [ranks.submit(rank, own)[1] for rank, own in enumerate(tensors)]
        if sparse:
            jobs += [reducer.submit_rows(f"{bucket}.table", rows(rank)) for rank, reducer in enumerate(ranks.reducers)]
    for _ in range(hops):
        assert not all(job.done() for job in jobs)
        ranks.hop()
    assert [job.exception(timeout=0) for job in jobs] == [None] * len(jobs)


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize(
    "setting", [AUTO, {"type": "2bit", "momentum": 0.9}, {"type": "topk"}, {"type": "powersgd", "rank": 2}]
)
def test_streams_give_the_bits_and_the_state_of_collectives(count, setting, monkeypatch):
    monkeypatch.setattr(channel, "_SEGMENT_ELEMENTS", 1000)
    layouts, found = [{"a": (300, 900), "b": (50,)}, {"c": (90, 90), "d": (70, 64)}, {"empty": (0, 3)}], []
    for ranks in (Ranks(count, setting), Distant(count, setting)):
        results = []
        for step in range(3):
            buckets = [drawn(count, shapes, step) for shapes in layouts]
            jobs = [ranks.submit(rank, bucket[rank], exempt=["b"]) for rank in range(count) for bucket in buckets]
            sparse = [reducer.submit_rows("table", rows(rank)) for rank, reducer in enumerate(ranks.reducers)]
            assert [job.result() for _, job in jobs] == [None] * len(jobs)
            results += [*(flat for flat, _ in jobs), *(job.result().to_dense() for job in sparse)]
        found.append([results, [reducer.state_dict() for reducer in ranks.reducers]])
    (near, near_states), (far, far_states) = found
    assert all(map(torch.equal, near, far, strict=True))
    for one, other in zip(near_states, far_states, strict=True):
        assert one["parameters"] == other["parameters"]
        assert one["memory"].keys() == other["memory"].keys()
        assert all(same(parts, other["memory"][key]) for key, parts in one["memory"].items())


def test_a_rank_that_fails_ends_all_waiting_tensors_of_the_others():
    ranks, tensors = Distant(3), drawn(3)
    ranks.mean(tensors)
    jobs = [ranks.submit(rank, {name: torch.ones(500)})[1] for rank in (0, 1) for name in "ab"]
    assert "has shape" in str(ranks.submit(2, {"weight": torch.ones(5)})[1].exception())
    assert [type(job.exception()) for job in jobs] == [PeerLostError] * 4
    assert isinstance(ranks.submit(0, tensors[0])[1].exception(), PeerLostError)
    assert all(released.wait(60) for released in ranks.released)


def test_a_rank_that_does_not_take_part_times_out():
    ranks = Distant(2, timeout=0.05)
    error = ranks.submit(0, drawn(1)[0])[1].exception()
    assert (type(error), error.rank) == (OperationTimeoutError, 1)


def test_all_ranks_hear_of_a_mismatch_although_the_first_closes_its_streams():
    for _ in range(10):
        errors = Distant(3, [AUTO, AUTO, {**AUTO, "bits": 4}]).errors(drawn(3))
        assert [type(error) for error in errors] == [MismatchError] * 3


def test_refusing_nan_leaves_the_streams_usable():
    ranks, tensors = Distant(3, {**AUTO, "on_nonfinite": "refuse"}), drawn(3)
    tensors[1]["weight"][7] = math.nan
    assert [(type(found), found.rank) for found in ranks.errors(tensors)] == [(NonFiniteError, 1)] * 3
    assert ranks.mean(drawn(3))["weight"].isfinite().all()


def test_a_closed_channel_refuses_exchanges():
    ranks = Distant(2)
    ranks.channels[0].close()
    assert ranks.released[0].wait(60)
    with pytest.raises(PeerLostError, match="This rank has closed its streams"):
        ranks.channels[0].all_gather_numbers([1])


def test_a_rank_stays_until_its_last_message_has_been_read():
    ours, theirs = socket.socketpair()
    released = threading.Event()
    with theirs, theirs.makefile("rb") as incoming:
        own = channel.StreamChannel(0, {1: ours}, 60, 60, released.set)
        theirs.sendall(struct.pack("<QQi", 0, 4, 8))
        assert own.all_gather_numbers([7]) == [[7], [8]]
        own.close()
        assert incoming.read() == struct.pack("<QQi", 0, 4, 7)
        assert not released.wait(0.1)
    assert released.wait(60)


def test_memory_is_flat_and_the_streams_end_with_the_reducer():
    ranks, tensors = Distant(3), drawn(3)
    ranks.mean(tensors)
    with flat_memory(most_alive=3) as watch:  # a thread may not have left its last job yet
        for _ in range(5):
            jobs = [(watch(flat), job) for flat, job in (ranks.submit(*own) for own in enumerate(tensors))]
            assert [job.result() for _, job in jobs] == [None] * 3
        del jobs
        released = ranks.released
        del ranks
        assert all(event.wait(60) for event in released)


@pytest.mark.parametrize("ends", ["this rank", "the other rank"])
def test_an_exchange_fails_if_a_rank_ends_within_it(ends):
    ours, theirs = socket.socketpair()
    released = threading.Event()
    own = channel.StreamChannel(0, {1: ours}, 60, 60, released.set)
    with theirs:
        arrival = next(own.exchange_numbers([[7], [7]]))
        theirs.recv(20, socket.MSG_PEEK | socket.MSG_WAITALL)  # unread bytes turn its end into a reset
        (own if ends == "this rank" else theirs).close()
        assert isinstance(arrival.exception(60), PeerLostError)
    own.close()
    assert released.wait(60)


def test_a_tensor_whose_messages_arrive_while_the_process_exits_fails(monkeypatch):
    ranks = Simulated(2, monkeypatch)
    ranks.mean(drawn(2))
    ranks.held = True
    (_, job), _ = ranks.submit_all(drawn(2))
    ranks.settle()
    ranks.reducers[0]._thread.shutdown()
    ranks.deliver()
    assert "after shutdown" in str(job.exception(0))
