"""A program of test_optimizer.py: `DistributedOptimizer` on two machines of two GPUs, in one NCCL process group."""

import os
import sys
from datetime import timedelta
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.cuda import _sanitizer

import kvstore
from kvstore.bindings.torch import DistributedOptimizer, Trainer, comm_hook
from kvstore.bindings.torch.communication.store import BindingKeys
from kvstore.bindings.torch.hierarchy import gpus, reductions
from kvstore.bindings.torch.optimizer import exchange
from scripts.tools.fake_cuda import counters
from tests.bindings.frameworks.scenarios import run_scenarios
from tests.cuda.threads import watch_new_threads

RANK, DEVICE = int(os.environ["RANK"]), torch.device("cuda", int(os.environ["LOCAL_RANK"]))
SHAPES = [(96, 64), (64, 96), (32, 4, 6, 8), (48, 128), (16,)]
TIMEOUT = timedelta(minutes=47)
TWO_BITS = {"type": "2bit", "threshold": 0.5, "pull": "none"}


def gradients(rank, step, shapes=SHAPES):
    generator = torch.Generator().manual_seed(100 * step + rank)
    return [torch.randn(shape, generator=generator) for shape in shapes]


def flat(tensors):
    return torch.cat([tensor.detach().cpu().float().flatten() for tensor in tensors])


def expected(steps, shapes=SHAPES):
    return -sum(flat(gradients(rank, step, shapes)) for rank in range(4) for step in steps) / 4


def zeros(dtype=torch.float32, shapes=SHAPES):
    """Convolutions' weights are not contiguous."""
    weights = nn.ParameterList(torch.zeros(shape) for shape in shapes)
    return weights.to(DEVICE, dtype, memory_format=torch.channels_last)


def assert_same_on_all_ranks(values):
    found = [torch.empty_like(values, device=DEVICE) for _ in range(4)]
    dist.all_gather(found, values.to(DEVICE))
    assert all(torch.equal(other.cpu(), values) for other in found)


class Run:
    """Plain SGD at a rate of 1 from zeros, so the weights are minus the sum of all mean gradients."""

    def __init__(self, compression=None, dtype=torch.float32, shapes=SHAPES, nccl=True, **options):
        self.weights, self.shapes = zeros(dtype, shapes), shapes
        inner = torch.optim.SGD(self.weights, 1.0)
        with mock.patch.object(gpus.dist, "is_initialized", lambda: nccl):
            self.optimizer = DistributedOptimizer(inner, self.weights, kv, compression, **options)
        self.keys = self.optimizer._stepping.keys
        assert self.keys._uses_nccl == nccl

    def factors(self, step):
        return [g.to(DEVICE, self.weights[0].dtype) for g in gradients(RANK, step, self.shapes)]

    def loss(self, step, is_reversed=RANK % 2):
        """By default the ranks of a machine produce their gradients in opposite orders."""
        pairs = list(zip(self.weights, self.factors(step), strict=True))
        return sum((weight * g).sum() for weight, g in pairs[:: -1 if is_reversed else 1])

    def train(self, steps, factor=1.0):
        for step in steps:
            self.optimizer.zero_grad()
            (self.loss(step) * factor).backward()
            self.optimizer.step()
        return flat(self.weights)


def check_checkpoints_resume_bit_for_bit_and_residuals_reach_their_owners():
    run, folder = Run(TWO_BITS), Path(sys.argv[1])
    with mock.patch.object(run.keys, "_hierarchy", None):  # every rank gets a residual of every key
        run.train([0])
    run.train([1])
    kv.save(folder / "saved")
    weights = run.train([2])
    kv.load(folder / "saved")
    assert torch.equal(run.train([2]), weights)
    run.optimizer.set_gradient_compression(None)  # the next push has all that was left
    torch.testing.assert_close(run.train([3]), expected(range(4)))


def check_the_sums_have_the_bits_of_those_in_host_memory():
    for dtype, compression in ((torch.float32, TWO_BITS), (torch.bfloat16, None)):
        with mock.patch.object(gpus.batch, "SLAB", 5000 if compression is None else gpus.batch.SLAB):
            weights = Run(compression, dtype).train(range(2))
        assert torch.equal(weights, Run(compression, dtype, nccl=False).train(range(2)))
        assert_same_on_all_ranks(weights)
    torch.testing.assert_close(weights, expected(range(2)), atol=0.05, rtol=0)


def check_only_encoded_bytes_go_to_the_host_and_results_come_back_once():
    shapes = [(80, 128)] * 16  # rounded up one by one, they would take 1.6 times their size
    for dtype in (torch.float32, torch.bfloat16):
        run = Run({"type": "auto"}, dtype, shapes)
        model, factors = sum(weight.nbytes for weight in run.weights), run.factors(0)
        for _ in range(2):
            run.optimizer.zero_grad()
            if counters.is_active():
                torch._C._host_emptyCache()
                before = counters.read()
            torch.autograd.backward(list(run.weights), factors)
            run.optimizer.step()
        if counters.is_active():
            counts = counters.read().since(before)
            assert counts.bytes_to_host < 0.5 * (3 / 8) * model / dtype.itemsize  # half the keys, in under 3 bits
            assert 0.5 * model <= counts.bytes_to_device < 0.57 * model
            # The results take 0.6 of the model. The payloads do not shrink with the type of the weights.
            assert 0 < counts.pinned_bytes < (0.75 if dtype == torch.float32 else 0.8) * model
            assert counts.nccl_bytes == model  # half of it as gradients, and half as results
            assert counts.pageable_bytes < 1000
            assert counts.waits <= 2 * 4 + 1 and counts.launches < 650
        weights, exact = flat(run.weights), 2 * expected([0], shapes)
        assert (weights - exact).norm() < 0.6 * exact.norm()
        assert_same_on_all_ranks(weights)


def check_gradients_are_pushed_during_backward():
    run, pushed = Run(), []

    def count_pushes(_):
        keys = [counts for key, counts in kv.stats()["keys"].items() if key.startswith(run.keys.prefix)]
        pushed.append(sum(counts["sent_bytes"] for counts in keys))

    run.weights[0].register_hook(count_pushes)  # its gradient comes last
    with mock.patch.object(reductions, "MEETING_TIMEOUT_SECONDS", 100.0):
        run.loss(0, is_reversed=False).backward()
    assert pushed[0] > 0


def check_a_collective_in_backward_between_calls_that_only_some_ranks_make():
    """Odd ranks do not use the parameters that the others send before the collective."""
    run = Run()
    run.weights[0].register_hook(lambda _: dist.all_reduce(torch.ones(1, device=DEVICE)))
    sum(weight.sum() for weight in list(run.weights)[: 1 if RANK % 2 else 3]).backward()
    means = [None if weight.grad is None else weight.grad.cpu().unique().item() for weight in run.weights]
    assert means == [1, 0.5, 0.5, None, None]


def check_two_optimizers_with_accumulation_clipping_sparse_and_excluded_parameters():
    net = nn.ModuleDict({"table": nn.Embedding(8, 4, sparse=True), "dense": zeros(), "own": zeros(shapes=[(3,)])})
    nn.init.zeros_(net["table"].weight)
    net.to(DEVICE)
    groups = [[net["table"].weight, net["own"][0], *list(net["dense"])[:2]], list(net["dense"])[2:]]
    optimizers = [
        DistributedOptimizer(torch.optim.SGD(group, 1.0), net, kv, sync_when=lambda: step == 1, exclude=["own"])
        for group in groups
    ]
    for step in range(2):
        pairs = list(zip(net["dense"], gradients(RANK, step), strict=True))[:: -1 if RANK % 2 else 1]
        loss = sum((weight * g.to(DEVICE)).sum() for weight, g in pairs)
        (loss + net["table"](torch.tensor([RANK], device=DEVICE)).sum() + RANK * net["own"][0].sum()).backward()
    nn.utils.clip_grad_value_(net["dense"], 1.0)
    for optimizer in optimizers:
        optimizer.step()
    assert all(optimizer._stepping.keys._uses_nccl for optimizer in optimizers)
    torch.testing.assert_close(flat(net["dense"]), expected(range(2)).clamp(-1, 1))
    assert net["table"].weight.grad.cpu().to_dense()[:, 0].tolist() == [0.5] * 4 + [0] * 4
    assert net["own"][0].tolist() == [-2 * RANK] * 3


def check_all_ranks_skip_an_overflow():
    scaler = torch.amp.GradScaler(init_scale=4.0)
    run = Run({"type": "fp16"}, scaler=scaler)
    for step in range(2):
        run.optimizer.zero_grad()
        scaler.scale(run.loss(step) * (torch.inf if (step, RANK) == (0, 1) else 1.0)).backward()
        scaler.step(run.optimizer)
        scaler.update()
    assert scaler.get_scale() == 2.0
    torch.testing.assert_close(flat(run.weights), expected([1]), atol=0.01, rtol=0)


def interrupt(_):
    raise KeyboardInterrupt


def check_all_ranks_skip_a_step_that_fails_on_one():
    run = Run({"type": "fp16"})
    with pytest.raises(kvstore.NonFiniteError, match="of that rank's machine"):
        run.train([0], torch.nan if RANK == 1 else 1.0)
    if RANK == 2:
        with run.weights[2].register_hook(interrupt), pytest.raises(KeyboardInterrupt):
            run.train([0])
    else:
        with pytest.raises(kvstore.KVStoreError, match="rank 2 computed gradients, but did not call step"):
            run.train([0])
    weights = run.train([1])
    torch.testing.assert_close(weights, expected([1]), atol=0.01, rtol=0)
    assert_same_on_all_ranks(weights)


def check_a_rank_pulls_the_results_itself_if_their_owner_gives_up():
    run = Run()
    meetings, factors = run.keys._hierarchy._meetings, dict(zip("01234", run.factors(0), strict=True))
    offer = meetings.offer

    def offer_only_sums(offers):
        if any(one.stage == "result" for one in offers):
            raise kvstore.KVStoreError("as after Ctrl-C")
        offer(offers)

    if RANK == 0:
        with mock.patch.object(meetings, "offer", offer_only_sums), pytest.raises(kvstore.KVStoreError, match="Ctrl-C"):
            run.keys.exchange(factors)
    else:
        run.keys.exchange(factors)
        torch.testing.assert_close(flat(factors.values()), -4 * expected([0]))
    kv.barrier()


def check_a_trainer_and_comm_hook_use_the_gpus_too():
    weights = zeros()
    trainer = Trainer(weights, torch.optim.SGD, {"lr": 1.0}, kv)
    ddp = nn.parallel.DistributedDataParallel(nn.Linear(64, 96, bias=False).to(DEVICE), device_ids=[DEVICE])
    ddp.register_comm_hook(None, comm_hook(kv))
    with mock.patch.object(reductions.TensorHierarchy, "all_reduce_on_host", side_effect=AssertionError):
        for weight, gradient in zip(weights, gradients(RANK, 0), strict=True):
            weight.grad = gradient.to(DEVICE)
        trainer.step()
        ddp(torch.full((1, 64), float(RANK), device=DEVICE)).sum().backward()
    torch.testing.assert_close(flat(weights), expected([0]))
    assert ddp.module.weight.grad.cpu().unique().tolist() == [1.5]


def check_edits_are_found_without_a_wait_before_the_optimizers_step():
    run, waits = Run(), []

    def note_waits(*_):
        waits.append(counters.read().waits if counters.is_active() else 0)

    run.optimizer.register_step_pre_hook(note_waits)  # it runs after ours
    if RANK == 0:
        run.weights[1].data.fill_(100)
    run.loss(0).backward()
    note_waits()
    run.optimizer.step()
    assert waits[0] == waits[1]
    weights = run.train([1])
    assert_same_on_all_ranks(weights)
    assert weights.max() > 90


def check_the_communicator_has_the_users_timeout():
    assert Run().keys._hierarchy._gpus._channel.backend.options._timeout == TIMEOUT


def check_the_stream_sanitizer_finds_no_race():
    _sanitizer.enable_cuda_sanitizer()
    side, probe = torch.cuda.Stream(), torch.zeros(1, device=DEVICE)
    with torch.cuda.stream(side):
        with pytest.raises(_sanitizer.CUDASanitizerErrors):
            probe.add_(1)
        torch.cuda.synchronize()
        weights = Run(TWO_BITS).train(range(2))
    _sanitizer.cuda_sanitizer.disable()
    assert_same_on_all_ranks(weights)


def check_a_lost_worker_is_named_on_its_machine_and_on_others():
    """Rank 2 knows before its step, and sends nothing that rank 3 could sum. This ends the job, so it comes last."""
    run = Run()
    kv.barrier()
    if RANK == 1:
        kv._leave(failed=True)
        return
    if RANK == 2:
        run.keys._failure = kvstore.PeerLostError("worker 1 was lost")
    with pytest.raises(kvstore.PeerLostError, match="worker 1"):
        run.train([0])


torch.cuda.set_device(DEVICE)
dist.init_process_group("nccl", timeout=TIMEOUT)
threads_on_gpu = watch_new_threads()
kv = kvstore.create("dist_sync")
kv.expect_identical_pushes()  # that check would wait once
os.environ["KVSTORE_KERNELS"] = "auto"
exchange.MIN_FUSED_ELEMENTS = exchange.MAX_FUSED = 1
BindingKeys(kv)  # the first binding's compression would be the default of all scenarios
run_scenarios(globals())
assert not threads_on_gpu, threads_on_gpu
dist.barrier(device_ids=[DEVICE.index])
dist.destroy_process_group()
