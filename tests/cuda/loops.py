"""The training loops of the guides on GPUs, for the programs of test_loops.py. Their first argument is a folder."""

import gc
import hashlib
import os
import sys
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from kvstore.bindings.torch import LocalSteps, codec_hook
from kvstore.compression.kernels import choose
from tests.bindings.frameworks.scenarios import run_scenarios
from tests.bindings.torch.local_steps.replica.sharded_replicas import whole
from tests.cuda.process import encode_on_the_device
from tests.cuda.sanitizer import Sanitizer

FOLDER = Path(sys.argv[1])
MACHINE = int(os.environ.get("MACHINE") or os.environ.get("DMLC_WORKER_ID") or os.environ["GROUP_RANK"])
DEVICE = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
RANK = 2 * MACHINE + DEVICE.index
"""Among the processes of all machines."""
WIDTH = 64
"""`auto` compresses a matrix of this many rows and columns."""


def new_model(dtype, seed=0):
    """In two shards, those of the first layer are uneven, and the last layer has an empty one."""
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(WIDTH, 2 * WIDTH + 1), nn.Tanh(), nn.Linear(2 * WIDTH + 1, 1)).to(DEVICE, dtype)


def sharded(net, mesh, **options):
    fully_shard(net[0], mesh=mesh, **options)
    return fully_shard(net, mesh=mesh, **options)


class Loop:
    """Trains `net`, on batches that depend only on the rank and the step."""

    def __init__(self, net, optimizer=None, scaler=None):
        self.net = net
        self.optimizer = optimizer or torch.optim.SGD(net.parameters(), 0.05, momentum=0.5)
        self.scaler = scaler
        self._dtype = next(net.parameters()).dtype

    def loss(self, seed):
        inputs = torch.randn(64, WIDTH, generator=torch.Generator().manual_seed(seed), device="cpu")
        inputs = inputs.to(DEVICE, self._dtype)
        with torch.autocast("cuda", torch.float16, enabled=self.scaler is not None):
            return nn.functional.mse_loss(self.net(inputs), inputs[:, :4].mean(1, keepdim=True))

    @torch.no_grad()
    def held_out_loss(self):
        loss = self.loss(0).item()
        getattr(self.net, "reshard", lambda: None)()
        return loss

    def step(self, number):
        loss = self.loss(1 + 10 * number + RANK)
        if self.scaler is None:
            loss.backward()
            self.optimizer.step()
        else:
            overflows = (number, RANK) == (1, 3)
            self.scaler.scale(loss * torch.inf if overflows else loss).backward()
            self.scaler.step(self.optimizer)
            self.scaler.update()
        self.net.zero_grad()

    def train(self, steps):
        for number in steps:
            self.step(number)

    def train_locally(self, local, until):
        while local.steps < until:
            self.step(local.steps)
            local.step()

    def weights(self):
        return digest(self.net.parameters())


def digest(tensors):
    """Return a text that differs if any bit does. Shards are gathered."""
    values = [whole(tensor if tensor.is_cuda else tensor.to(DEVICE)).float().cpu() for tensor in tensors]
    assert values and all(value.isfinite().all() for value in values)
    return hashlib.sha256(b"".join(value.numpy().tobytes() for value in values)).hexdigest()


def assert_equal_on_all_ranks(name, text):
    """No rank waits for another: the last one to come sees the texts of all."""
    (FOLDER / f"{name} = {text}").touch()
    assert len(list(FOLDER.glob(f"{name} = *"))) == 1, f"the ranks differ in {name}"


def assert_has_learned(name, loop, initial_loss):
    assert loop.held_out_loss() < 0.6 * initial_loss, (loop.held_out_loss(), initial_loss)
    assert_equal_on_all_ranks(name, loop.weights())


@contextmanager
def on_side_stream():
    """Nothing within the block may rely on the default stream."""
    torch.cuda.synchronize(DEVICE)
    with torch.cuda.stream(torch.cuda.Stream(DEVICE)):
        yield
    torch.cuda.synchronize(DEVICE)


def with_hook(dtype, optimizer=None, scaler=None, **ddp_options):
    """Return a loop under DDP, and its `codec_hook`."""
    ddp = DistributedDataParallel(new_model(dtype), device_ids=[DEVICE], **ddp_options)
    hook = codec_hook()
    ddp.register_comm_hook(None, hook)
    return Loop(ddp, optimizer and optimizer(ddp.parameters()), scaler), hook


def train_and_resume_with_hook(name, start):
    """`start` returns a new loop and its hook, or the result of `average_shards`. Return the first loop."""

    def parts(loop, hook):
        return [part for part in (loop.net, loop.optimizer, loop.scaler, hook) if part is not None]

    loop, hook = start()
    initial_loss, file = loop.held_out_loss(), FOLDER / f"{name}.{RANK}.pt"
    loop.train(range(3))
    torch.save([part.state_dict() for part in parts(loop, hook)], file)
    loop.train(range(3, 5))
    assert_has_learned(name, loop, initial_loss)
    traffic = torch.tensor([hook.stats()["total"][kind] for kind in ("sent_bytes", "raw_bytes")], device=DEVICE)
    dist.all_reduce(traffic)
    assert 0 < traffic[0] < 0.75 * traffic[1], traffic

    resumed, hook = start()
    for part, state in zip(parts(resumed, hook), torch.load(file), strict=True):
        part.load_state_dict(state)
    resumed.train(range(3, 5))
    assert resumed.weights() == loop.weights()
    return loop


def train_and_resume_with_local_steps(name, start, in_one_file=False, **settings):
    """`start(seed)` returns a new loop. The checkpoint lies between two rounds; with a delay, one is in flight."""

    def begin(seed):
        loop = start(seed)
        ddp = None if isinstance(loop.net, DistributedDataParallel) else ()
        return loop, LocalSteps(loop.net, optimizer=loop.optimizer, ddp=ddp, sync_every=4, **settings)

    loop, local = begin(MACHINE)
    assert (local.replica, local.num_replicas, local.replica_size) == (MACHINE, 2, 2)
    initial_loss, folder = loop.held_out_loss(), FOLDER / f"{name} on machine {MACHINE}"
    loop.train_locally(local, 5)
    if in_one_file:
        state = local.checkpoint_dict(loop.optimizer)
        if RANK == 0:
            torch.save(state, FOLDER / f"{name}.pt")
    else:
        local.save_checkpoint(folder, loop.optimizer)
    loop.train_locally(local, 7)
    local.finish()
    assert_has_learned(name, loop, initial_loss)
    uninterrupted = loop.weights()

    if not local.group_spans_replicas:  # else a new one would start new servers, which takes seconds
        local.close()
        loop, local = begin(7)
    if in_one_file:
        local.load_checkpoint_dict(torch.load(FOLDER / f"{name}.pt", map_location=DEVICE), loop.optimizer)
    else:
        local.load_checkpoint(folder, loop.optimizer)
    assert local.steps == 5
    loop.train_locally(local, 7)
    local.finish()
    assert loop.weights() == uninterrupted
    local.close()


def begin():
    """Have tensors encoded on their device, as they are by default, and return this process's sanitizer."""
    gc.set_threshold(50_000)
    encode_on_the_device()
    assert choose.encodes_on_device(torch.empty(0, device=DEVICE))
    return Sanitizer()


def assert_devices_were_used_well(sanitizer):
    """There was no race, and no tensor on the machine's other GPU, such as a new thread's default device."""
    assert not sanitizer.uncovered_threads()
    races = sanitizer.take_races()
    assert not races, f"{len(races)} races, the first in {races[0].thread}:\n{races[0].report}"
    assert torch.cuda.max_memory_allocated(DEVICE) > 0
    assert torch.cuda.max_memory_allocated(1 - DEVICE.index) == 0


def run(namespace, sanitizer):
    """Run the scenarios that the command line names."""

    def check(scenario):
        scenario()
        assert_devices_were_used_well(sanitizer)

    run_scenarios({name: partial(check, value) for name, value in namespace.items() if name.startswith("check_")})
    dist.destroy_process_group()
