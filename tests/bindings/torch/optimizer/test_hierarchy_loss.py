"""The sum within a machine in jobs that continue without lost workers, replace them, or restart."""

import json
import os
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import numpy as np
import pytest
from msgspec.structs import replace

from kvstore.distributed.hierarchy import peers
from kvstore.distributed.hierarchy.sum_within_machine import MachineReducer, find_peers
from kvstore.distributed.store import DistStore
from kvstore.errors import KVStoreError, OperationTimeoutError
from kvstore.launchers.ray import RayJobServices
from kvstore.values.machine_sum import MachineSum
from tests.cases.conftest import _script
from tests.kvstore.conftest import wait_for_snapshot

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch.hierarchy import reductions  # noqa: E402

pytestmark = pytest.mark.slow

SIZE = 4096
PATIENCE = 60.0


class Worker:
    """Exchanges one key for each rank of machine 'a': rank r owns key r. Its gradients are 10 ** r everywhere."""

    def __init__(self, store, machines, compression=None):
        self.store, self.keys = store, range(machines.count("a"))
        if compression:
            store.set_gradient_compression(compression)
        store.mark_averaged(*self.keys)
        store.init([*self.keys], [np.zeros(SIZE, np.float32) for _ in self.keys])
        found = find_peers(store, machines[store.rank])
        self.hierarchy = None if found is None else MachineReducer(store, found)
        if self.hierarchy is not None:
            self.hierarchy.assign(dict.fromkeys(self.keys, SIZE))
            self.peers = self.hierarchy._peers
        self.gradient = np.full(SIZE, 10.0**store.rank, np.float32)

    def start(self):
        values = dict.fromkeys(self.keys, self.gradient)
        self.outs = {key: np.empty(SIZE, np.float32) for key in self.keys}
        if self.hierarchy is None:
            return self.store.pushpull_async([*values], [*values.values()], [*self.outs.values()])
        return self.hierarchy.all_reduce(values, self.outs, 0, lambda _, total: total)

    def step(self):
        """Return the mean gradient of each key."""
        self.start().wait()
        divisor = 1 if self.store.average else self.store.num_workers
        return np.stack([*self.outs.values()]) / divisor

    def push(self, key, gradients, total):
        self.store.push_async(key, MachineSum(np.full(SIZE, total, np.float32), gradients)).wait()

    def until(self, condition):
        with self.peers._changed:
            assert self.peers._changed.wait_for(condition, PATIENCE)

    def until_all_have_begun(self, round):
        """Wait until the other workers of the machine have given this one their gradients of its key."""
        others = [rank for rank in self.peers.ranks if rank != self.store.rank]
        key = self.peers.ranks.index(self.store.rank)
        self.until(lambda: all(self.peers.has(rank, key, round) for rank in others))

    def die(self):
        self.until(lambda: not self.peers.sending_to())
        self.store._leave(failed=True)
        self.peers.close(os.getpid())

    def sent(self):
        return self.store.stats()["total"]["sent_bytes"]


def means(*gradients_of_keys):
    return np.stack([np.full(SIZE, np.mean(gradients)) for gradients in gradients_of_keys])


@pytest.mark.parametrize("average", [False, True])
@pytest.mark.parametrize(
    ("last_act", "counted"),
    [
        (lambda worker: None, ([1, 100], [100])),
        (lambda worker: worker.push(0, 0, 0), ([1, 100], [100])),
        (lambda worker: worker.peers.send(0, 0, 2, worker.gradient), ([1, 10, 100], [100])),
        (lambda worker: worker.push(1, 2, 11), ([1, 100], [1, 10, 100])),
    ],
    ids=["nothing sent", "empty push", "gradient to the owner", "sum to the servers"],
)
def test_a_round_is_the_mean_of_the_gradients_that_arrive(make_job, last_act, counted, average):
    def train(store):
        worker = Worker(store, "aab")
        np.testing.assert_allclose(worker.step(), means([1, 10, 100], [1, 10, 100]), rtol=1e-6)
        if store.rank == 1:
            worker.until_all_have_begun(2)
            last_act(worker)
            return worker.die()
        np.testing.assert_allclose(worker.step(), means(*counted), rtol=1e-6)
        before = worker.sent()
        np.testing.assert_allclose(worker.step(), means([1, 100], [1, 100]), rtol=1e-6)
        return worker.sent() - before

    assert make_job(3, 2, min_workers=1, average=average, chunk_elements=1024).parallel(train)[::2] == [8 * SIZE] * 2


@pytest.mark.parametrize(
    "compression",
    [{"type": "auto"}, {"type": "topk", "ratio": 0.5}, {"type": "powersgd", "rank": 2}],
    ids=lambda c: c["type"],
)
@pytest.mark.parametrize("optimizer", [False, True])
def test_the_survivors_get_identical_bits_with_compression(make_job, compression, optimizer):
    def train(store):
        if optimizer:
            store.set_optimizer("sgd", learning_rate=1.0)
        worker = Worker(store, "aaab", compression)
        worker.gradient = np.random.default_rng(store.rank).normal(1, 0.1, SIZE).astype(np.float32)
        results = [worker.step(), worker.step()]
        if store.rank == 0:
            worker.until_all_have_begun(3)
            return worker.die()
        return [*results, *(worker.step() for _ in range(4))]

    _, first, *others = make_job(4, 1, min_workers=1, chunk_elements=1024).parallel(train)
    assert all(np.array_equal(first, other) for other in others)
    total = -first[-1] if optimizer else sum(first)
    assert 4 < total.mean() < 6.3, "six gradients of 1, less what error feedback holds back or has lost"


def test_a_round_that_has_lost_all_its_gradients_is_zero(make_job):
    def train(store):
        worker = Worker(store, "aab")
        worker.step()
        if store.rank == 2:
            return store._leave(failed=True)
        if store.rank == 1:
            worker.until_all_have_begun(2)
            return worker.die()
        return [worker.step(), worker.step()]

    np.testing.assert_allclose(make_job(3, 1, min_workers=1).parallel(train)[0], [means([1], [0]), means([1], [1])])


def test_several_survivors_still_sum_their_own_keys(make_job):
    def train(store):
        worker = Worker(store, "aaab")
        worker.step()
        if store.rank == 0:
            return worker.die()
        if store.rank < 3:
            worker.until(worker.peers.ended)
        before = worker.sent()
        for _ in range(2):
            np.testing.assert_allclose(worker.step(), means(*[[10, 100, 1000]] * 3), rtol=1e-6)
        return (worker.sent() - before) / (2 * 4 * SIZE)

    assert make_job(4, 1, min_workers=1).parallel(train) == [None, 2, 2, 3]


def test_an_interrupted_owner_aborts_the_round_although_the_job_tolerates_loss(make_job):
    interrupted = threading.Event()

    def train(store):
        worker = Worker(store, "aab")
        if store.rank == 0:
            worker.start().give_up()
            interrupted.set()
        else:
            assert interrupted.wait(PATIENCE)
            with pytest.raises(KVStoreError, match="rank 0 was interrupted while it summed"):
                worker.step()

    make_job(3, 1, min_workers=1).parallel(train)


def test_a_worker_that_is_lost_after_only_one_peer_has_dialed_it(make_job, monkeypatch):
    job, dial, dialed, lost = make_job(4, 1, min_workers=1), peers._dial, threading.Event(), threading.Event()

    def dial_around_the_loss(address, rank, timeout):
        if rank == 2:
            assert dialed.wait(PATIENCE)
            raise SystemExit
        if rank == 1:
            assert lost.wait(PATIENCE)
        connection = dial(address, rank, timeout)
        if address.endswith("-2"):
            dialed.set()
        return connection

    def train(store):
        try:
            worker = Worker(store, "aaab")
        except SystemExit:
            store._leave(failed=True)
            return lost.set()
        np.testing.assert_allclose(worker.step(), means(*[[1, 10, 1000]] * 3), rtol=1e-6)
        return worker.sent() / (4 * SIZE)

    monkeypatch.setattr(peers, "_dial", dial_around_the_loss)
    assert job.parallel(train) == [2, 1, None, 3]


def test_a_replacement_exchanges_its_own_gradients(make_job):
    job = make_job(3, 1, min_workers=1)

    def train(store):
        worker = Worker(store, "aab")
        worker.step()
        if store.rank == 1:
            worker.die()

    job.parallel(train)
    job.stores[1] = DistStore("dist_sync", replace(job.config, worker_id=1))
    assert find_peers(job.stores[1], "a") is None


# --- real processes ---------------------------------------------------------------------------------------------------


def train_and_lose_workers(deaths, on_servers=False):
    """Ranks 0 and 1 share a machine. `deaths` has the round at which a rank is killed, once. The mean gradient is 2.

    Return the first round, the weights, and how many models' worth of bytes this process sent in each of its steps.
    """
    import os
    import signal

    import torch

    from kvstore.bindings.torch import DistributedOptimizer, Trainer

    os.environ["GROUP_RANK"] = str(RANK // 2)  # noqa: F821
    weights = torch.nn.ParameterList(torch.zeros(1000) for _ in range(2))
    with kvstore.create("dist_sync") as kv:  # noqa: F821
        if on_servers:
            optimizer = Trainer(weights, "sgd", {"lr": 1.0}, kv)
        else:
            optimizer = DistributedOptimizer(torch.optim.SGD(weights, 1.0), weights, kv)
        first, sent = kv.round, []
        while kv.round < 9:
            wait_for_snapshot(kv)
            marker = f"killed in round {kv.round}"
            is_fatal = kv.round in deaths.values() and not (FOLDER / marker).exists()  # noqa: F821
            if is_fatal:
                kv.barrier()  # the last checkpoint is complete
            if is_fatal and deaths.get(str(kv.rank)) == kv.round:
                tell(marker)  # noqa: F821
                os.kill(os.getpid(), signal.SIGKILL)
            before = sum(kv.stats()["keys"][name]["sent_bytes"] for name in "01")
            weights.zero_grad()
            sum(weight.sum() * (2 if on_servers else kv.rank + 1) for weight in weights).backward()
            optimizer.step()
            if is_fatal and not on_servers:
                signal.pause()  # a slow launcher has not restarted the job yet: write no checkpoint of this round
            sent.append((sum(kv.stats()["keys"][name]["sent_bytes"] for name in "01") - before) / 8000)
        return [first, torch.cat([*weights]).unique().tolist(), sent]


RESTARTED = [[6, [-18], [share] * 3] for share in (0.5, 0.5, 1)]


def test_launch_restarts_the_job_for_each_worker_of_a_machine_and_keeps_the_sum(run_job, preloaded):
    job = run_job(
        train_and_lose_workers, 3, 1, args={"deaths": {"1": 4, "0": 7}}, uses=[wait_for_snapshot], python=preloaded,
        options=["--max-restarts", "2", "--checkpoint-every", "3"], timeout=200.0,
    )  # fmt: skip
    assert job.ok() == RESTARTED
    assert job.output.count("restarting the job") == 2


@pytest.mark.parametrize("lost", [0, 1])
def test_launch_replaces_a_worker_of_a_machine_if_the_servers_hold_the_model(run_job, preloaded, lost):
    job = run_job(
        train_and_lose_workers, 3, 1, args={"deaths": {str(lost): 4}, "on_servers": True}, uses=[wait_for_snapshot],
        python=preloaded, options=["--max-restarts", "1", "--min-workers", "3"], timeout=200.0,
    )  # fmt: skip
    results = job.ok()
    assert results[lost] == [4, [-18], [1] * 5] and results[2] == [0, [-18], [1] * 9]
    first, weights, sent = results[1 - lost]
    assert (first, weights, sent[:4], sent[5:]) == (0, [-18], [0.5] * 4, [1] * 4)
    assert "restarting the job" not in job.output


def test_ray_restarts_the_job_for_each_worker_of_a_machine_and_keeps_the_sum(tmp_path, monkeypatch, preloaded):
    """Threads stand for Ray, which starts a worker again whenever it fails."""
    settings = {"CHECKPOINT_DIR": tmp_path / "saved", "CHECKPOINT_EVERY": 3, "MIN_WORKERS": 3, "KERNELS": "numpy"}
    for name, value in settings.items():
        monkeypatch.setenv(f"KVSTORE_{name}", str(value))
    script = tmp_path / "worker.py"
    script.write_text(_script(train_and_lose_workers, {"deaths": {"1": 4, "0": 7}}, [wait_for_snapshot]))
    services = RayJobServices(3, 1, "127.0.0.1")

    def run(rank):
        for _ in range(6):
            variables = {**os.environ, **services.enter(rank)}
            if subprocess.run([*preloaded, script], env=variables, timeout=200, check=False).returncode == 0:
                return json.loads((tmp_path / f"result-{rank}.json").read_text())
        return None

    try:
        with ThreadPoolExecutor() as tasks:
            assert list(tasks.map(run, range(3))) == RESTARTED
    finally:
        services.end()


# --- sums between GPUs, with a mock in place of NCCL ------------------------------------------------------------------


@pytest.fixture
def workers_with_gpus(make_job):
    workers = make_job(3).parallel(lambda store: Worker(store, "aab"))
    for worker in workers[:2]:
        worker.hierarchy = reductions.TensorHierarchy(worker.store, worker.peers)
        worker.hierarchy.assign(dict.fromkeys(worker.keys, SIZE))
        worker.hierarchy._gpus = Mock()
        worker.hierarchy._stream = lambda: Mock(query=lambda: False)
    return workers


def start_on_gpus(worker):
    gradients = {key: torch.ones(SIZE) for key in worker.keys}
    return worker.hierarchy.all_reduce_on_gpus(gradients, gradients, 0)


def test_a_failure_of_nccl_aborts_the_round_on_all_machines(workers_with_gpus):
    *neighbors, remote = workers_with_gpus
    both = threading.Barrier(2)

    def fail(*_):
        both.wait(PATIENCE)
        raise RuntimeError("NCCL error")

    def step(worker):
        worker.hierarchy._gpus.reduce = fail
        with pytest.raises(RuntimeError, match="NCCL error"):
            start_on_gpus(worker).wait()

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(step, neighbors))
    with pytest.raises(KVStoreError, match="was interrupted while it summed"):
        remote.step()


def test_an_interrupted_sum_between_gpus_aborts_the_round(workers_with_gpus, monkeypatch):
    monkeypatch.setattr(reductions, "MEETING_TIMEOUT_SECONDS", 0)
    *neighbors, remote = workers_with_gpus
    start_on_gpus(neighbors[0]).give_up()

    # Both keys are aborted, each with the reason of its owner, and a handle raises the one that arrives first.
    reasons = "rank 0 was interrupted while it summed|key 1 is aborted .* the sum within a machine was interrupted"
    for handle in [start_on_gpus(neighbors[1]), remote.start()][::-1]:
        with pytest.raises(KVStoreError, match=reasons):
            handle.wait()


def test_no_worker_calls_nccl_if_its_peer_exits_before_it_votes(workers_with_gpus, monkeypatch):
    monkeypatch.setattr(reductions, "MEETING_TIMEOUT_SECONDS", PATIENCE)
    survivor, lost, _ = workers_with_gpus
    lost.hierarchy._meetings.join()
    lost.hierarchy._send_notices()
    with ThreadPoolExecutor(1) as pool:
        started = pool.submit(start_on_gpus, survivor)
        for _ in ("offers", "vote"):
            lost.until(lambda: lost.hierarchy._notices.receive(0))
        lost.peers.close(os.getpid())
        started.result().give_up()
    assert survivor.hierarchy._gpus.mock_calls == []


def test_connecting_the_gpus_does_not_wait_forever_for_a_peer(workers_with_gpus, monkeypatch):
    worker, absent, _ = workers_with_gpus
    with monkeypatch.context() as patch:
        patch.setattr(worker.store, "deadline_of_wait", lambda _: 0)
        with pytest.raises(OperationTimeoutError, match="for rank 1 of its machine"):
            worker.hierarchy.connect_gpus([torch.ones(1)])
    absent.peers.close(os.getpid())
    assert not worker.hierarchy.connect_gpus([torch.ones(1)])
