"""Workers of one machine sum their gradients first. Ranks are threads here, and a letter names the machine of each."""

import re
import threading
from functools import partial

import numpy as np
import pytest
from msgspec.structs import replace

from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.distributed.hierarchy import peers
from kvstore.errors import KVStoreError, NonFiniteError, OperationTimeoutError, PeerLeftError, PeerLostError
from kvstore.values.machine_sum import MachineSum
from tests.kvstore.conftest import wait_for_snapshot

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import DistributedOptimizer, Trainer  # noqa: E402

pytestmark = pytest.mark.slow

SHAPES = [(96, 128), (128, 96), (64, 128), (128, 64), (16,)]
ELEMENTS = sum(map(np.prod, SHAPES))
TOPK = {"type": "topk", "ratio": 0.1, "pull": "none"}


@pytest.fixture
def on_machines(make_job, monkeypatch):
    """`on_machines("aab", train, ...)` returns what `train(store)` returns on each rank."""
    here = threading.local()
    monkeypatch.setattr("kvstore.bindings.torch.communication.store.node_name", lambda: here.machine)
    monkeypatch.setattr("kvstore.bindings.torch.optimizer.exchange.MIN_FUSED_ELEMENTS", 1)
    monkeypatch.setattr("kvstore.bindings.torch.optimizer.exchange.MAX_FUSED", 1)

    def run(machines, train, **settings):
        def placed(store):
            here.machine = machines[store.rank]
            return train(store)

        return make_job(len(machines), 2, **{"chunk_elements": 8192, **settings}).parallel(placed)

    return run


def gradients(rank, step):
    generator = torch.Generator().manual_seed(100 * step + rank)
    return [torch.randn(shape, generator=generator) for shape in SHAPES]


class Run:
    """Plain SGD at a rate of 1 from zeros, so the weights are minus the sum of all mean gradients."""

    def __init__(self, store, compression=None, dtype=torch.float32, **options):
        self.store = store
        self.weights = torch.nn.ParameterList(torch.zeros(shape, dtype=dtype) for shape in SHAPES)
        inner = torch.optim.SGD(self.weights, 1.0)
        self.optimizer = DistributedOptimizer(inner, self.weights, store, compression, **options)

    def backward(self, step, factor=1.0):
        """Odd ranks produce their gradients in the opposite order."""
        self.optimizer.zero_grad()
        pairs = list(zip(self.weights, gradients(self.store.rank, step), strict=True))
        sum((weight * g * factor).sum() for weight, g in pairs[:: -1 if self.store.rank % 2 else 1]).backward()

    def train(self, steps, factor=1.0):
        for step in steps:
            self.backward(step, factor)
            self.optimizer.step()
        return flat(self.weights)


def flat(tensors):
    return torch.cat([tensor.detach().flatten() for tensor in tensors])


def expected(workers, steps):
    return -sum(flat(gradients(rank, step)) for rank in range(workers) for step in steps) / workers


def the_same(results):
    assert all(torch.equal(result, results[0]) for result in results)
    return results[0]


def moved(store, counter):
    return sum(counts[counter] for key, counts in store.stats()["keys"].items() if "flags" not in key)


@pytest.mark.parametrize(
    ("machines", "settings"),
    [("abaac", {}), ("aab", {"average": True}), ("aabb", {"min_workers": 1})],
    ids=["three machines", "average", "min_workers"],
)
def test_machines_of_any_size_get_the_mean_and_send_the_model_once(on_machines, machines, settings):
    def train(store):
        return Run(store).train(range(3)), moved(store, "sent_bytes"), moved(store, "pulled_bytes")

    weights, sent, pulled = zip(*on_machines(machines, train, **settings), strict=True)
    torch.testing.assert_close(the_same(weights), expected(len(machines), range(3)))
    for machine in set(machines):
        ranks = [rank for rank, name in enumerate(machines) if name == machine]
        assert sum(sent[rank] for rank in ranks) == sum(pulled[rank] for rank in ranks) == 3 * 4 * ELEMENTS
        assert max(sent[rank] for rank in ranks) <= 1.25 * 3 * 4 * ELEMENTS / len(ranks)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_two_bits_cross_between_machines(on_machines, dtype):
    def train(store):
        weights = Run(store, {"type": "auto"}, dtype).train(range(2))
        return weights, store.stats()["total"]

    weights, totals = zip(*on_machines("aabb", train), strict=True)
    exact = expected(4, range(2))
    assert (the_same(weights) - exact).norm() < 0.6 * exact.norm()
    for counter in ("sent_bytes", "pulled_bytes"):
        assert 2 < 8 * (totals[0][counter] + totals[1][counter]) / 2 / ELEMENTS < 2.3


@pytest.mark.parametrize(
    ("machines", "compression"), [("aaa", TOPK), ("aab", {"type": "ef21"})], ids=["one machine", "ef21"]
)
def test_where_each_worker_sends_its_own_gradients(on_machines, machines, compression):
    def train(store, **options):
        return Run(store, compression, **options).train(range(2))

    plain = on_machines(machines, partial(train, hierarchical=False))
    the_same([*plain, *on_machines(machines, train)])


def test_a_codec_of_whole_keys(on_machines):
    def train(store):
        return Run(store, {"type": "powersgd", "rank": 48}).train(range(1))

    exact = expected(3, range(1))
    assert (the_same(on_machines("aab", train)) - exact).norm() < 0.7 * exact.norm()


def test_a_fixed_threshold_applies_to_each_worker_of_the_sum(on_machines):
    def train(store):
        run = Run(store, {"type": "2bit", "threshold": 0.5, "pull": "none"})
        run.weights[0].sum().backward()
        return run.weights[0].grad

    assert the_same(on_machines("aaab", train)).unique().tolist() == [0.5]


def test_a_parameter_that_one_rank_or_none_uses(on_machines):
    def train(store):
        run = Run(store)
        (run.weights[0].sum() + (3 * run.weights[2].sum() if store.rank == 1 else 0)).backward()
        return [None if weight.grad is None else weight.grad.unique().item() for weight in run.weights]

    assert on_machines("aab", train) == [[1, None, 1, None, None]] * 3


@pytest.mark.parametrize("optimizer", [torch.optim.SGD, "sgd"])
def test_a_trainer_sums_within_machines_too(on_machines, optimizer):
    def train(store):
        weights = torch.nn.ParameterList(torch.zeros(shape) for shape in SHAPES)
        trainer = Trainer(weights, optimizer, {"lr": 1.0}, store)
        for step in range(2):
            for weight, gradient in zip(weights, gradients(store.rank, step), strict=True):
                weight.grad = gradient
            trainer.step()
        return flat(weights), moved(store, "sent_bytes")

    weights, sent = zip(*on_machines("aab", train), strict=True)
    torch.testing.assert_close(the_same(weights), expected(3, range(2)))
    assert sent[0] + sent[1] == sent[2] == 2 * 4 * ELEMENTS


def test_a_saved_job_resumes_bit_for_bit_and_loses_no_residual_on_other_machines(on_machines, tmp_path):
    def save(store):
        run = Run(store, TOPK)
        run.train(range(2))
        store.save(tmp_path / "saved")
        return run.train(range(2, 4))

    def resume(store, flush=False):
        run = Run(store, TOPK)
        store.load(tmp_path / "saved")
        if flush:
            run.optimizer.set_gradient_compression(None)
        return run.train(range(2, 4))

    the_same([*on_machines("aab", save), *on_machines("aab", resume)])
    torch.testing.assert_close(the_same(on_machines("abb", partial(resume, flush=True))), expected(3, range(4)))


def test_a_periodic_checkpoint_resumes_bit_for_bit(on_machines, tmp_path):
    def train(store):
        weights = Run(store, TOPK).train(range(store.joined_at, 5))
        wait_for_snapshot(store)
        return weights, store.joined_at

    whole = on_machines("aab", train, checkpoint_dir=str(tmp_path), checkpoint_every=3)
    weights, starts = zip(*whole, *on_machines("aab", train, resume=resume_text(latest_whole(tmp_path))), strict=True)
    the_same(weights)
    assert starts == (0, 0, 0, 3, 3, 3)


def interrupt(gradient):
    raise KeyboardInterrupt


@pytest.mark.parametrize("failing", [0, 1])
@pytest.mark.parametrize("cause", ["nan", "interrupt"])
def test_all_ranks_skip_a_step_that_fails_on_one(on_machines, cause, failing):
    def train(store):
        run, error = Run(store, {"type": "fp16"}), None
        if store.rank == failing and cause == "interrupt":
            with run.weights[2].register_hook(interrupt), pytest.raises(KeyboardInterrupt):
                run.backward(0)
        else:
            with pytest.raises(NonFiniteError if cause == "nan" else KVStoreError) as caught:
                run.train([0], float("nan") if store.rank == failing else 1.0)
            error = str(caught.value)
        return run.train([1, 2]), error

    weights, errors = zip(*on_machines("aab", train), strict=True)
    torch.testing.assert_close(the_same(weights), expected(3, [1, 2]), atol=0.01, rtol=0)
    text = "of that rank's machine" if cause == "nan" else f"rank {failing} computed gradients, but did not call step"
    assert all(text in error for error in errors if error)


@pytest.mark.parametrize(("lost", "kind"), [(False, PeerLeftError), (True, PeerLostError)])
def test_a_worker_that_exits_is_named_on_its_machine_and_on_others(on_machines, lost, kind):
    def train(store):
        run = Run(store)
        run.train([0])
        store.barrier()
        if store.rank == 1:
            return store._leave(failed=lost)
        with pytest.raises(kind, match="worker 1") as caught:
            run.train([1])
        return caught.value.rank

    assert on_machines("aab", train, timeout=600.0) == [1, None, 1]


def test_a_late_worker_of_the_machine_is_named(on_machines):
    def train(store):
        run = Run(store)
        if store.rank == 0:
            store._config = store._calls._config = replace(store._config, timeout=0.2)
            handle = run.optimizer._stepping.keys.exchange_async({"0": torch.ones(SHAPES[0])})
            with pytest.raises(OperationTimeoutError, match=r"waited .* for rank 1 of its machine .*KVSTORE_TIMEOUT"):
                handle.wait()

    on_machines("aab", train)


def test_servers_abort_a_round_that_lacks_a_gradient(make_job):
    def push(store):
        store.init("w", np.zeros(4, np.float32))
        with pytest.raises(KVStoreError, match="gradients of 1 workers instead of 2") as caught:
            store.pushpull("w", MachineSum(np.ones(4, np.float32), store.rank))
        return caught.value.round, store.pushpull("w", MachineSum(np.ones(4, np.float32), 2 * store.rank))

    (first, nothing), (second, total) = make_job(2, 1).parallel(push)
    assert (first, second, nothing, total.tolist()) == (1, 1, None, [1] * 4)


@pytest.mark.parametrize(("seeds", "named"), [((0, 1, 2), []), ((0, 0, 1), ["0, 1"]), ((0, 1, 1), ["1, 2"])])
def test_identical_workers_are_warned_of_within_and_between_machines(on_machines, caplog, seeds, named):
    def train(store):
        run = Run(store)
        for step in range(3):
            run.optimizer.zero_grad()
            data = gradients(seeds[store.rank], step)
            (run.weights[2].sum() + (run.weights[0] * data[0]).sum()).backward()  # one gradient is always the same
            run.optimizer.step()
        store.close()

    on_machines("aab", train)
    assert re.findall(r"workers (.*) sent identical updates", caplog.text) == named


@pytest.mark.parametrize("machines", ["aaab", "aaaa"])
def test_containers_that_share_a_name_but_no_sockets_count_as_machines(on_machines, monkeypatch, machines):
    containers, dial = "xxyz", peers._dial

    def dial_within_container(address, rank, timeout):
        if containers[int(address.rpartition("-")[2])] != containers[rank]:
            address += " in another namespace"
        return dial(address, rank, timeout)

    def train(store):
        return Run(store).train(range(3)), moved(store, "sent_bytes")

    monkeypatch.setattr(peers, "_dial", dial_within_container)
    weights, sent = zip(*on_machines(machines, train), strict=True)
    torch.testing.assert_close(the_same(weights), expected(4, range(3)))
    assert sent[0] + sent[1] == sent[2] == sent[3] == 3 * 4 * ELEMENTS


def on_two_machines_until_rank_1_is_killed():
    import os
    import signal

    import torch

    from kvstore.bindings.torch import DistributedOptimizer

    os.environ["GROUP_RANK"] = str(RANK // 2)  # noqa: F821
    weights = torch.nn.ParameterList(torch.zeros(1 << 20) for _ in range(2))  # more than a socket's buffers hold
    optimizer = DistributedOptimizer(torch.optim.SGD(weights, 1.0), weights)
    store = optimizer.kvstore
    for step in range(3):
        if step == 2:
            found = [weight.unique().item() for weight in weights], store.stats()["keys"]["1"]["sent_bytes"]
            store.barrier()
            if store.rank == 1:
                os.kill(os.getpid(), signal.SIGKILL)
        optimizer.zero_grad()
        sum(weight.sum() * store.rank for weight in weights).backward()
        try:
            optimizer.step()
        except kvstore.PeerLostError as error:  # noqa: F821
            return *found, error.rank
    return None


def test_real_processes_find_their_machines_and_name_a_killed_worker(run_job, preloaded):
    job = run_job(on_two_machines_until_rank_1_is_killed, 3, 1, python=preloaded)
    assert [job.results[0], job.results[2]] == [[[-2, -2], sent, 1] for sent in (0, 2 * (4 << 20))], job.output


def test_layers_that_are_unfrozen_late_get_the_scheduled_rate_of_their_step(on_machines):
    def train(store):
        weights = torch.nn.ParameterList(torch.zeros(shape) for shape in SHAPES).requires_grad_(False)
        weights[3].requires_grad_(True)
        trainer = Trainer(weights, "sgd", {"lr": 1, "schedule": {"name": "factor", "step": 1, "factor": 0.5}}, store)
        for _ in range(3):
            weights.zero_grad()
            sum(weight.sum() for weight in weights).backward()
            trainer.step()
            weights.requires_grad_(True)
        return sorted(weight.unique().item() for weight in weights)

    assert on_machines("aabb", train) == [[-1.75, *[-0.75] * 4]] * 4
