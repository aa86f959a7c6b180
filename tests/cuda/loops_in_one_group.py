"""A program of test_loops.py: two machines of two GPUs in one process group, under the stream sanitizer."""

from functools import partial
from unittest import mock

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy
from torch.nn.parallel import DistributedDataParallel

from kvstore.bindings.torch import DistributedOptimizer, average_shards, codec_hook, comm_hook
from tests.bindings.torch.local_steps.optim.copying_optimizers import MasterSGD
from tests.cuda import loops
from tests.cuda.loops import DEVICE, FOLDER, RANK, Loop, new_model, on_side_stream, sharded, with_hook

FUSED = partial(torch.optim.AdamW, lr=0.003, fused=True)


def with_average_shards(dtype, **options):
    net = sharded(new_model(dtype, loops.MACHINE), mesh, **options)
    return Loop(net), average_shards(net)


def check_hook_in_float32():
    loops.train_and_resume_with_hook("hook", partial(with_hook, torch.float32))


def check_hook_in_bfloat16_on_a_side_stream():
    with on_side_stream():
        start = partial(with_hook, torch.bfloat16, gradient_as_bucket_view=True)
        loops.train_and_resume_with_hook("hook in bfloat16", start)


def check_the_sanitizer_finds_that_the_hooks_thread_does_not_wait_for_backward():
    """Backward waits for each bucket here. Otherwise it might end, and wait for the device, before that thread runs."""

    def hook_and_wait(state, bucket):
        future = hook(state, bucket)
        future.wait()
        return future

    hook, loop = codec_hook(), Loop(DistributedDataParallel(new_model(torch.float32), device_ids=[DEVICE]))
    loop.net.register_comm_hook(None, hook_and_wait)
    loop.train(range(2))
    assert not sanitizer.take_races()
    with mock.patch.object(torch.cuda.Stream, "wait_event"):
        loop.step(2)
    assert any(race.thread.startswith("gradkv") for race in sanitizer.take_races())


def check_average_shards_in_float32():
    loops.train_and_resume_with_hook("shards", partial(with_average_shards, torch.float32))


def check_average_shards_in_bfloat16_on_a_side_stream():
    with on_side_stream():
        start = partial(with_average_shards, torch.float32, mp_policy=MixedPrecisionPolicy(torch.bfloat16))
        loops.train_and_resume_with_hook("shards in bfloat16", start)


def check_local_steps_in_bfloat16_with_master_weights_and_a_delay_on_a_side_stream():
    def start(seed):
        ddp = DistributedDataParallel(new_model(torch.bfloat16, seed), device_ids=[DEVICE], init_sync=False)
        return Loop(ddp, MasterSGD(ddp.parameters(), 0.05))

    with on_side_stream():
        loops.train_and_resume_with_local_steps("local steps", start, in_one_file=True, delay=2)


def check_local_steps_over_shards_in_float32_with_fragments():
    def start(seed):
        return Loop(sharded(new_model(torch.float32, seed), mesh["devices"]))

    loops.train_and_resume_with_local_steps("local steps over shards", start, fragments=2)


def train_and_resume_with_distributed_optimizer(name, dtype, inner, scaler=None):
    net = new_model(dtype, RANK)
    optimizer = DistributedOptimizer(inner(net.parameters()), net, compression_params={"type": "auto"}, scaler=scaler)
    loop = Loop(net, optimizer, scaler)
    initial_loss = loop.held_out_loss()
    loop.train(range(3))
    optimizer.kvstore.save(FOLDER / f"{name}.safetensors")
    loop.train(range(3, 5))
    loops.assert_has_learned(name, loop, initial_loss)
    uninterrupted = loop.weights()
    optimizer.kvstore.load(FOLDER / f"{name}.safetensors")
    assert loop.weights() != uninterrupted
    loop.train(range(3, 5))
    assert loop.weights() == uninterrupted


def check_distributed_optimizer_with_a_grad_scaler_and_a_fused_optimizer():
    """One rank overflows in one step."""
    scaler = torch.amp.GradScaler(init_scale=1024)
    train_and_resume_with_distributed_optimizer("optimizer", torch.float32, FUSED, scaler)
    assert scaler.get_scale() == 512


def check_distributed_optimizer_in_bfloat16_on_a_side_stream():
    with on_side_stream():
        inner = partial(torch.optim.SGD, lr=0.05, momentum=0.5)
        train_and_resume_with_distributed_optimizer("optimizer in bfloat16", torch.bfloat16, inner)


def check_hook_through_servers_in_bfloat16_on_a_side_stream():
    with on_side_stream():
        loop = Loop(DistributedDataParallel(new_model(torch.bfloat16), device_ids=[DEVICE]))
        loop.net.register_comm_hook(None, comm_hook("dist_sync", {"type": "auto"}))
        initial_loss = loop.held_out_loss()
        loop.train(range(5))
        loops.assert_has_learned("servers", loop, initial_loss)


sanitizer = loops.begin()
torch.cuda.set_device(DEVICE)
dist.init_process_group("nccl", device_id=DEVICE)
mesh = init_device_mesh("cuda", (2, 2), mesh_dim_names=("machines", "devices"))
loops.run(globals(), sanitizer)
