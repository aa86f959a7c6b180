"""The program of test_unknown_wrappers.py: two processes with a process group and nothing else, as under torchrun."""

import gc
import os
import sys
import weakref
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

FOLDER = Path(sys.argv[1])
EXACT = {"sync_every": 2, "outer_merge": "mean", "compression_params": None}
ALONE = [-1.0, -3.0]
"""Each rank's weight after one step without an all-reduce."""


class Scale(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1))

    def forward(self, inputs):
        return self.weight * inputs


def sgd(net):
    return torch.optim.SGD(net.parameters(), 1.0)


def step(forward, optimizer, local):
    forward(torch.tensor([-ALONE[rank]])).backward()
    optimizer.step()
    optimizer.zero_grad()
    local.step()


def assert_refused(forward, net, optimizer, local):
    before = [weight.item() for weight in net.parameters()]
    with pytest.raises(ConfigError, match=r"ddp=wrapper.*local\.add_ddp\(wrapper\)"):
        step(forward, optimizer, local)
    assert [weight.item() for weight in net.parameters()] == before


def check_wrappers_outside_of_the_model():
    pair = nn.ModuleList([Scale(), Scale()])
    half_wrapped = nn.ModuleList([DistributedDataParallel(Scale()), Scale()])
    own_group = dist.new_subgroups(1)[0]
    inner, subgroup = DistributedDataParallel(Scale()), DistributedDataParallel(Scale(), process_group=own_group)
    compiled = torch.compile(DistributedDataParallel(Scale()), backend="eager")
    compiled(torch.ones(1)).backward()

    for net, given, forward in [
        (early, early.module, early_forward),
        (inner, inner.parameters(), inner),
        (pair, pair, DistributedDataParallel(pair[1])),
        (subgroup, subgroup.module, subgroup),
        (compiled, compiled.module, compiled),
    ]:
        optimizer = sgd(net)
        local = LocalSteps(given, optimizer=optimizer, **EXACT)
        assert_refused(forward, net, optimizer, local)
        local.close()
        forward(torch.ones(1)).backward()

    optimizer = sgd(half_wrapped)
    local = LocalSteps(half_wrapped, optimizer=optimizer, exclude=(), **EXACT)
    assert_refused(DistributedDataParallel(half_wrapped[1]), half_wrapped, optimizer, local)
    local.close()


def check_a_later_wrapper_works_once_it_is_added():
    net = Scale()
    optimizer = sgd(net)
    local = LocalSteps(net, optimizer=optimizer, **EXACT)
    ddp = DistributedDataParallel(net)
    assert_refused(ddp, net, optimizer, local)
    local.add_ddp(ddp)
    step(ddp, optimizer, local)
    assert net.weight.item() == ALONE[rank]

    # The final model may be wrapped anew, but training must not continue in that wrapper.
    local.finish()
    del ddp
    gc.collect()
    ddp = DistributedDataParallel(net)
    with torch.no_grad():
        assert ddp(torch.ones(1)).item() == -2
    for resume in local.restart, local.step:
        resume()
        assert_refused(ddp, net, optimizer, local)
        local.finish()
    local.close()


def check_the_plain_program_beside_another_models_wrapper():
    net, other = Scale(), DistributedDataParallel(Scale())
    optimizer, attributes = sgd(net), set(vars(net))
    local = LocalSteps(net, optimizer=optimizer, **EXACT)
    other(torch.ones(1)).backward()
    step(net, optimizer, local)
    assert net.weight.item() == ALONE[rank]
    step(net, optimizer, local)
    assert net.weight.item() == -4 and set(vars(net)) == attributes
    local.close()


def check_a_wrapper_that_is_put_into_the_model():
    net = nn.Sequential(Scale())
    local = LocalSteps(net, optimizer=(optimizer := sgd(net)), **EXACT)
    net[0] = DistributedDataParallel(net[0])
    step(net, optimizer, local)
    assert dist.get_world_size(net[0].process_group) == 1
    local.finish()
    local.close()


def check_an_explicit_argument_leaves_other_wrappers_alone():
    ddp = DistributedDataParallel(Scale())
    local = LocalSteps(ddp.module, optimizer=(optimizer := sgd(ddp)), ddp=(), **EXACT)
    step(ddp, optimizer, local)
    assert ddp.module.weight.item() == -2
    local.finish()
    local.close()


def check_a_compiled_wrapper_trains(fullgraph):
    graphs = []

    def backend(graph, inputs):
        graphs.append(graph)
        return graph

    torch.compiler.reset()
    with torch._dynamo.config.patch(optimize_ddp="python_reducer" if fullgraph else True):
        compiled = torch.compile(DistributedDataParallel(Scale()), backend=backend, fullgraph=fullgraph)
        local = LocalSteps(compiled, optimizer=(optimizer := sgd(compiled)), **EXACT)
        step(compiled, optimizer, local)
    assert compiled.module.weight.item() == ALONE[rank] and len(graphs) == 1
    local.finish()
    local.close()


def check_the_model_is_freed_without_close():
    net = Scale()
    LocalSteps(net, kvstore=create("device"), optimizer=(), **EXACT)
    reference = weakref.ref(net)
    del net
    gc.collect()
    assert reference() is None


rank = int(os.fork() == 0)
torch.set_num_threads(1)  # after the fork: see "Tests" in CONTRIBUTING.md
dist.init_process_group("gloo", init_method=f"file://{FOLDER}/met", rank=rank, world_size=2)
os.environ |= {"MASTER_ADDR": "127.0.0.1", "DMLC_NUM_SERVER": "1"}

# This wrapper and its bound method are older than any `LocalSteps`.
early = DistributedDataParallel(Scale())
early_forward = early.forward

from kvstore import create  # noqa: E402
from kvstore.bindings.torch import LocalSteps  # noqa: E402
from kvstore.errors import ConfigError  # noqa: E402

check_a_compiled_wrapper_trains(fullgraph=True)  # first, since the check's graph break outlasts its `LocalSteps`
check_wrappers_outside_of_the_model()
check_a_compiled_wrapper_trains(fullgraph=False)
check_a_later_wrapper_works_once_it_is_added()
check_the_plain_program_beside_another_models_wrapper()
check_a_wrapper_that_is_put_into_the_model()
check_an_explicit_argument_leaves_other_wrappers_alone()
check_the_model_is_freed_without_close()
(FOLDER / f"done{rank}").touch()
dist.barrier()
dist.destroy_process_group()
