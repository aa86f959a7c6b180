"""Checks of `wrap_in_ddp`. Each rank of two machines with two ranks runs this program."""

import os
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

from kvstore.bindings.torch import codec_hook, wrap_in_ddp
from kvstore.errors import MismatchError, ParameterError
from tests.bindings.frameworks.huggingface.probes import same_on_all_ranks, weights
from tests.bindings.frameworks.scenarios import run_scenarios
from tests.bindings.torch.initial_weights import Adapted, differing, sends_base

RANK = int(os.environ["RANK"])
FIRST_MACHINE = (0, 1)
UNTRAINED = ["frozen", "saved", "unsaved"]


def on_other_ranks(names):
    return names if RANK else []


def check_only_what_differs_is_sent():
    model = Adapted(RANK)
    with sends_base(0, FIRST_MACHINE):
        ddp = wrap_in_ddp(model)
    assert differing(model) == []
    ddp.register_comm_hook(None, codec_hook())
    ddp(torch.tensor([RANK]))["loss"].backward()
    torch.optim.SGD(model.parameters(), 0.1).step()
    assert same_on_all_ranks(weights(model)) and differing(model) == ["head.weight", "head.bias"]


def check_a_tensor_enters_a_machine_once():
    for lacking, times in [((2, 3), 1), ((3,), 1), ((1, 2, 3), 2)]:
        model = Adapted(0)
        model.base.weight[-1, -1] += RANK in lacking
        # It is sent in several pieces, as a large one is.
        with (
            sends_base(times, FIRST_MACHINE),
            mock.patch("kvstore.bindings.torch.ddp.reduce.channel.PIECE_BYTES", 300_000),
        ):
            wrap_in_ddp(model)
        assert differing(model) == []


def check_the_options_of_ddp_hold():
    wrap_in_ddp(model := Adapted(RANK), broadcast_buffers=False)
    assert differing(model) == on_other_ranks(["saved", "unsaved"])
    if torch.__version__ >= "2.13":
        wrap_in_ddp(model := Adapted(RANK), forward_sync_buffers=False)
        assert differing(model) == []

    model = Adapted(RANK)
    model.frozen.data = torch.zeros(RANK + 1)
    nn.parallel.DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, ["frozen", "saved"])
    wrap_in_ddp(model)
    assert differing(model) == ["frozen", *on_other_ranks(["saved"])]

    groups = [dist.new_group(ranks) for ranks in ([0, 2], [1, 3])]
    wrap_in_ddp(model := Adapted(RANK), process_group=groups[RANK % 2])
    assert differing(model, seed=RANK % 2) == []


def check_the_scripts_own_init_sync_holds():
    with sends_base(3, range(4)):
        wrap_in_ddp(model := Adapted(RANK), init_sync=True)
    assert differing(model) == []
    wrap_in_ddp(Adapted(0), init_sync=False)
    with pytest.raises(MismatchError, match="frozen parameter 'frozen' differs between the ranks"):
        wrap_in_ddp(Adapted(RANK), init_sync=False)

    # Buffers may differ.
    model = Adapted(RANK)
    model.frozen = Adapted(0).frozen
    wrap_in_ddp(model, init_sync=False)
    assert differing(model) == on_other_ranks([name for name in UNTRAINED if name != "frozen"])


def check_different_models_are_refused_on_all_ranks():
    changes = {
        r"'head.bias', trained, of torch.float32 with shape \(9,\)": lambda m: m.head.bias.set_(torch.zeros(9)),
        r"'head.weight', .* strides \(1, 8\), where": lambda m: m.head.weight.set_(torch.zeros(8, 8).T),
        "'head.bias', frozen": lambda m: m.head.bias.requires_grad_(False),
        "'base.weight', frozen, of torch.float16": lambda m: m.base.half(),
        "no further tensor, where rank 0 has 'unsaved'": lambda m: delattr(m, "unsaved"),
    }
    for message, change in changes.items():
        model = Adapted(RANK)
        if RANK == 2:
            with torch.no_grad():
                change(model)
        before = weights(model)
        with pytest.raises(MismatchError, match=f"rank 2 has {message}"):
            wrap_in_ddp(model)
        assert torch.equal(weights(model), before)
    with pytest.raises(ParameterError, match="module: got generator"):
        wrap_in_ddp(model.parameters())


def check_names_may_differ_as_under_ddp():
    model = Adapted(RANK)
    wrap_in_ddp(nn.Sequential(model) if RANK > 1 else model)
    assert differing(model) == []


if __name__ == "__main__":
    dist.init_process_group("gloo")
    run_scenarios(globals())
    dist.barrier()
    dist.destroy_process_group()
