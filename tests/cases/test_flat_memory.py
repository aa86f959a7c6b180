"""With the garbage collector off, no store or binding keeps the arrays of finished calls; nor do the servers."""

from __future__ import annotations

import contextlib
from functools import partial

import numpy as np
import pytest

import kvstore
from kvstore.bindings import flat, mxnet_like
from kvstore.errors import KVStoreError, NonFiniteError, OperationTimeoutError
from tests.cases.garbage import flat_memory
from tests.kvstore.conftest import make_job
from tests.kvstore.gossip.test_store import Job as GossipJob

__all__ = ["make_job"]
TWO_BITS = {"type": "2bit", "threshold": 0.5}


def ones(factor=1.0):
    return np.full(1000, factor, np.float32)


def every_call(store, watch):
    store.broadcast("w", watch(ones()), out=watch(ones()))
    store.push("w", watch(ones()))
    store.pull("w", out=watch(ones()))
    watch(store.pull("w"))
    store.pushpull("w", [watch(ones()), watch(ones())], out=[watch(ones()), watch(ones())])
    store.push_async("w", watch(ones())).wait()
    store.pull_async("w", out=watch(ones()))  # nobody waits
    handle = store.pushpull_async("w", watch(ones()), out=watch(ones()))
    handle.add_done_callback(partial(lambda held, done: done.wait(0) + held, watch(ones())))
    handle.wait()
    store.set_value("w", watch(ones()))
    store.barrier()


def refused_calls(store, watch):
    for wrong in (np.ones(3, np.float32), ones(np.nan if store.rank == 0 else 1.0)):
        with contextlib.suppress(KVStoreError):
            store.pushpull("w", watch(wrong.copy()), out=watch(ones()))
        with contextlib.suppress(KVStoreError):
            handle = store.pushpull_async("w", watch(wrong.copy()), out=watch(ones()))
            handle.wait()
    store.pushpull("w", ones())


@pytest.mark.parametrize("name", ["local", "device"])
def test_stores_of_one_process(name):
    store = kvstore.create(name)
    if name == "device":
        store.set_gradient_compression(TWO_BITS)
    with flat_memory() as watch:
        every_call(store, watch)
        refused_calls(store, watch)


def test_an_updater_that_fails():
    store = kvstore.create("local")
    store.init("w", ones())
    store.set_updater(lambda key, gradient, value: 1 // 0)

    def step(watch):
        handle = store.push_async("w", watch(ones()))
        with contextlib.suppress(ZeroDivisionError):
            handle.wait()
        assert not handle.succeeded()

    with flat_memory() as watch:
        step(watch)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "compression"), [("dist_sync", None), ("dist_sync", TWO_BITS), ("dist_async", None)])
def test_distributed_stores_and_their_servers(make_job, name, compression):
    job = make_job(2, 2, name, chunk_elements=512)
    job.parallel(lambda store: store.set_optimizer("sgd", momentum=0.9))
    if compression:
        job.parallel(lambda store: store.set_gradient_compression(compression))
    with flat_memory() as watch:
        for _ in range(2):
            job.parallel(lambda store: every_call(store, watch))
            job.parallel(lambda store: refused_calls(store, watch))
        job.parallel(lambda store: store.barrier())


@pytest.mark.real_clock
@pytest.mark.slow
def test_calls_that_are_abandoned_or_time_out(make_job):
    job = make_job(2, 1, timeout=1.0)
    job.parallel(lambda store: store.init("w", ones()))

    def alone(store, watch):
        abandoned = store.pushpull_async("w", watch(ones()), out=watch(ones()))
        abandoned.give_up()
        with contextlib.suppress(OperationTimeoutError):
            store.pushpull("w", watch(ones()), out=watch(ones()))
        return abandoned

    with flat_memory(most_alive=1) as watch:  # the pull that failed last is dropped at the next tick
        kept = alone(job.stores[0], watch)
        job.parallel(lambda store: store.barrier())
    assert kept.done()


@pytest.mark.slow
def test_gossip():
    job = GossipJob(2, {"c": 1}, {})

    def train(store, watch):
        store.init("w", watch(ones(0.0)))
        for _ in range(3):
            store.pushpull("w", watch(ones()), out=watch(ones()))
            store.pushpull_async("w", watch(ones()), out=watch(ones())).wait()
            with contextlib.suppress(KVStoreError):
                store.pushpull_async("w", watch(np.ones(3))).wait()
        store.final_model("w", out=watch(ones()))

    with contextlib.closing(job), flat_memory(most_alive=2) as watch:  # each worker's last `out` is its model
        job.parallel(lambda store: train(store, watch))


@pytest.mark.slow
def test_local_steps_also_after_an_aborted_round(make_job):
    job = make_job(2, 1)
    made = job.parallel(lambda store: kvstore.LocalSteps(store, {"w": ones()}, 2, compression_params=TWO_BITS, delay=1))

    def train(store, watch):
        for step in range(10):
            with contextlib.suppress(NonFiniteError):
                made[store.rank].step({"w": watch(ones(np.nan if (step, store.rank) == (3, 0) else step))})

    with flat_memory() as watch:
        job.parallel(lambda store: train(store, watch))


def test_the_flat_and_mxnet_bindings():
    handle, store = flat.create("device"), mxnet_like.kv.create("device")
    store.init("w", mxnet_like.nd.ones((1000,)))
    with flat_memory() as watch:
        assert flat.init(handle, ["w"], [watch(ones())]) == 0
        assert flat.pushpull(handle, ["w"], ["w"], [watch(ones())], [watch(ones())]) == 0
        assert flat.push(handle, ["unknown"], [watch(ones())]) < 0
        store.pushpull("w", watch(mxnet_like.nd.ones((1000,))), out=watch(mxnet_like.nd.ones((1000,))))
    flat.free(handle)


@pytest.mark.slow
def test_jax(make_job):
    jax = pytest.importorskip("jax")
    from kvstore.bindings.jax import average

    job = make_job(2, 1)

    def step(store, watch):
        watch(average(store, {"w": watch(jax.numpy.ones(1000))})["w"])

    job.parallel(lambda store: step(store, lambda array: array))
    with flat_memory() as watch:
        for _ in range(3):
            job.parallel(lambda store: step(store, watch))
        job.parallel(lambda store: store.barrier())


def watch_gradient(weight, watch):
    watch(weight.grad.untyped_storage())


def torch_step(torch, kind, store):
    """Return a network, and a function that trains it on one batch."""
    from kvstore.bindings import torch as binding

    net = torch.nn.Linear(300, 300)
    inner = torch.optim.SGD(net.parameters(), 0.1)
    if kind == "Module":
        module = binding.Module(net, torch.nn.functional.mse_loss, store, TWO_BITS, torch.optim.SGD, {"lr": 0.1})
        return net, lambda batch: module.fit([(batch, batch)])
    if kind == "Trainer":
        steps = [binding.Trainer(net, "sgd", None, store, TWO_BITS).step]
    elif kind == "LocalSteps":
        steps = [inner.step, binding.LocalSteps(net, 1, store, TWO_BITS, optimizer=inner).step]
    else:
        steps = [binding.DistributedOptimizer(inner, net.named_parameters(), store, TWO_BITS).step]

    def train(batch):
        net.zero_grad()
        net(batch).mean().backward()
        for step in steps:
            step()

    return net, train


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["DistributedOptimizer", "Trainer", "Module", "LocalSteps"])
def test_torch_bindings_also_after_a_skipped_step(make_job, kind):
    torch = pytest.importorskip("torch")
    job = make_job(2, 1)
    made = job.parallel(lambda store: torch_step(torch, kind, store))
    job.parallel(lambda store: made[store.rank][1](torch.ones(2, 300)))

    def train(store, watch):
        net, step = made[store.rank]
        net.weight.register_post_accumulate_grad_hook(lambda weight: watch_gradient(weight, watch))
        for number in range(6):
            with contextlib.suppress(NonFiniteError):
                step(torch.full((2, 300), torch.nan if (number, store.rank) == (4, 0) else 1.0))
        store.barrier()

    with flat_memory(most_alive=2) as watch:  # each rank's latest gradient
        job.parallel(lambda store: train(store, watch))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["comm_hook", "codec_hook"])
def test_ddp_hooks(make_job, name):
    torch = pytest.importorskip("torch")
    from kvstore.bindings.torch import codec_hook, comm_hook

    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    try:
        ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(30, 30))
        hook = comm_hook(make_job(1, 1).stores[0], TWO_BITS) if name == "comm_hook" else codec_hook(TWO_BITS)
        ddp.register_comm_hook(None, hook)
        with flat_memory(most_alive=1) as watch:
            for _ in range(5):
                ddp.zero_grad()
                ddp(torch.ones(2, 30)).sum().backward()
                watch(ddp.module.weight.grad.untyped_storage())
    finally:
        torch.distributed.destroy_process_group()
