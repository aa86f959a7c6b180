"""What a broadcast sends: nothing that its receiver already has, and no zeros."""

from __future__ import annotations

import re
from collections import Counter

import numpy as np
import pytest

import kvstore
from kvstore.errors import ProtocolError
from kvstore.network.messages import Assign
from kvstore.network.messages.broadcast import Supply
from kvstore.network.wire import frame_bytes
from kvstore.server.shard.assignments import Assignments
from kvstore.server.shard.shard import Shard

pytestmark = pytest.mark.slow

SIZE = 4096  # four chunks
BYTES = 4 * SIZE


def weights(seed):
    return np.random.default_rng(seed).standard_normal(SIZE).astype(np.float32)


@pytest.fixture
def uploaded(monkeypatch):
    """The bytes of values that servers get, by rank."""
    counts, receive = Counter(), Shard.receive

    def counting(self, sender, message, frames, now):
        if isinstance(message, Assign | Supply):
            counts[message.rank] += sum(map(frame_bytes, frames))
        return receive(self, sender, message, frames, now)

    monkeypatch.setattr(Shard, "receive", counting)
    return counts


def downloaded(job):
    return [store.stats()["total"]["pulled_bytes"] for store in job.stores]


def a_server_beside_each_worker(make_job):
    job = make_job(2, 2, chunk_elements=1024)
    for store in job.stores:
        store._comparer._beside = [store.rank]
    return job


def test_ranks_download_only_the_chunks_that_differ(make_job, uploaded):
    job = make_job(3, 2, chunk_elements=1024)

    def broadcast(store):
        own = weights(0)
        own[: 1024 * store.rank : 1024] += 1
        return store.broadcast("w", own)

    assert all(np.array_equal(result, weights(0)) for result in job.parallel(broadcast))
    assert (+uploaded, downloaded(job)) == ({0: BYTES}, [0, 4096, 8192])
    np.testing.assert_array_equal(job.stores[2].pull("w"), weights(0))


def test_zeros_cost_nothing_but_negative_zeros_arrive(make_job, uploaded):
    job = make_job(2, 2, chunk_elements=1024)
    first = np.zeros(SIZE, np.float32)
    first[-1] = -0.0
    results = job.parallel(lambda store: store.broadcast("w", weights(1) if store.rank else first))
    assert [result.tobytes() for result in results] == [first.tobytes()] * 2
    assert (+uploaded, downloaded(job)) == ({0: 4096}, [0, 4096])


def test_values_may_be_the_outs_of_other_keys(make_job):
    def swap(store):
        a, b = weights(0), weights(1)
        store.broadcast(["a", "b"], [a, b], out=[b, a])
        return np.array_equal(a, weights(1)) and np.array_equal(b, weights(0))

    assert make_job(2, 2, chunk_elements=1024).parallel(swap) == [True, True]


def test_a_worker_supplies_the_server_beside_it_with_the_keys_that_it_shares(make_job, uploaded):
    job = a_server_beside_each_worker(make_job)
    job.parallel(lambda store: store.broadcast({"body": weights(0), "head": weights(1 + store.rank)}))
    assert (uploaded, downloaded(job)) == ({0: BYTES * 3 // 2, 1: BYTES // 2}, [0, BYTES])
    np.testing.assert_array_equal(job.stores[1].pull(["body", "head"]), [weights(0), weights(1)])
    assert not any(machine.shard._supplies._chunks for machine in job.machines)


def test_rank_0_sends_what_a_supplier_has_not_delivered(make_job, monkeypatch):
    def refuse(*arguments):
        raise ProtocolError("no room")

    monkeypatch.setattr(Assignments, "supply", refuse)
    job = a_server_beside_each_worker(make_job)
    job.parallel(lambda store: store.broadcast("w", weights(0)))
    np.testing.assert_array_equal(job.stores[1].pull("w"), weights(0))


def test_workers_find_the_servers_on_their_machine(make_job):
    assert make_job(1, 2, transport="auto").stores[0]._comparer._beside == [0, 1]


def test_the_first_round_of_local_steps_is_pulled_compressed(make_job):
    job = make_job(2, 1)

    def train(store):
        initial = {"w": np.tile(weights(0), 16).reshape(256, 256)}
        local = kvstore.LocalSteps(store, initial, 1, compression_params="auto,bits=2")
        return local.step({"w": local.start["w"] + weights(1 + store.rank)[:256]})["w"]

    np.testing.assert_allclose(*job.parallel(train), atol=1e-6)
    assert all(0 < size < 16 * BYTES / 8 for size in downloaded(job))


@pytest.mark.parametrize("kind", ["DistributedOptimizer", "Trainer", "broadcast_parameters", "on servers"])
def test_a_pretrained_model_sends_only_its_fresh_head(make_job, uploaded, kind):
    torch = pytest.importorskip("torch")
    from kvstore.bindings import torch as binding

    def model(rank):
        net = torch.nn.ParameterDict({"frozen": torch.tensor(weights(0)), "body": torch.tensor(weights(1))})
        net["head"] = torch.tensor(weights(2 + rank)[:100])
        net["frozen"].requires_grad_(False)
        net.register_buffer("table", torch.tensor(weights(9)))
        return net

    def start(store):
        net = model(store.rank)
        if kind == "DistributedOptimizer":
            binding.DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.1), net.named_parameters(), store)
        elif kind == "broadcast_parameters":
            binding.broadcast_parameters(net, kvstore=store)
        else:
            binding.Trainer(net, torch.optim.SGD if kind == "Trainer" else "sgd", kvstore=store)
        return net.state_dict()

    job = make_job(2, 2)
    for state in job.parallel(start):
        torch.testing.assert_close(state, model(0).state_dict(), rtol=0, atol=0)
    assert (+uploaded, downloaded(job)) == ({0: 400 + BYTES * (kind == "on servers")}, [0, 400])


def test_other_ranks_may_give_meta_tensors(make_job):
    torch = pytest.importorskip("torch")

    def broadcast(store):
        return store.broadcast("w", torch.ones(3, device="meta" if store.rank else "cpu"), out=torch.empty(3)).tolist()

    assert make_job(2, 1).parallel(broadcast) == [[1, 1, 1]] * 2


def test_servers_get_shared_values_where_a_replacement_may_need_them(make_job):
    job = make_job(2, 1, min_workers=1)
    job.parallel(lambda store: store.sync_initial_values(["w"], [weights(0)], in_place=True))
    assert downloaded(job) == [0, 0]
    np.testing.assert_array_equal(job.stores[1].pull("w"), weights(0))


def test_more_keys_than_one_message_compares(make_job, uploaded):
    def start(store):
        values = [np.float32([number + 1 + store.rank * (number == 999)]) for number in range(1100)]
        return np.concatenate(store.sync_initial_values(list(range(1100)), values, in_place=False)).tolist()

    assert make_job(2, 1).parallel(start) == [list(range(1, 1101))] * 2
    assert +uploaded == {0: 4}


@pytest.mark.real_clock
def test_calls_outlast_the_timeout_while_data_moves_and_show_it(make_job, monkeypatch, capfd, tmp_path):
    """Each transfer of 600 kB at 0.4 MB/s takes longer than the timeout and the caller's own limit."""
    monkeypatch.setattr("kvstore.distributed.calls.DEADLINE_GRACE_SECONDS", 0.2)
    monkeypatch.setattr("kvstore.runtime.transfer.BAR_AFTER", 0.2)
    small = {"chunk_elements": 1024, "message_bytes": 8192, "queue_bytes": 65_536}
    job = make_job(2, 2, timeout=1.0, rate_limit=0.4, progress="bar", **small)

    def work(store):
        value = store.broadcast("w", np.full(150_000, 1 + store.rank, np.float32))
        store.save(tmp_path / "saved")
        store.push("w", value)
        store.load(tmp_path / "saved")
        return value

    assert all((value == 1).all() for value in job.parallel(work))
    shown = capfd.readouterr().err
    for what in ("0: sending values", "1: receiving values", "0: saving keys", "0: restoring keys"):
        assert re.search(rf"\rgradkv: worker {what} \(1 MB\) [^\r]* \d+%, \d+ s left", shown), what
