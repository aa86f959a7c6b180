"""What `slow_links` compares: ways to train PyTorch models on several machines, all with the same inner SGD."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple

import torch
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as powersgd

import kvstore
from kvstore.bindings.torch import DistributedOptimizer, codec_hook
from kvstore.server.measure.codecs import resnet50_shapes

Loss = Callable[[Any], torch.Tensor]
"""From the model to be called to the loss of a batch."""
ONE_BUCKET = 4096
"""PyTorch's PowerSGD hook needs all gradients in one bucket over gloo: with several, ranks wait for each other."""


def sgd(model: torch.nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)


class Training(NamedTuple):
    """How one worker trains. `exchange`: what is left to do if nothing is to be learnt. `after`: what ends a step."""

    model: Any
    optimizer: Any
    exchange: Callable[[], object] = lambda: None
    after: Callable[[], object] = lambda: None

    def step(self, loss: Loss, learns: bool = True) -> None:
        """Make one step; without `learns` only exchange gradients."""
        self.optimizer.zero_grad()
        loss(self.model).backward()
        if learns:
            self.optimizer.step()
            self.after()
        else:
            self.exchange()


def alone(model: Any) -> Training:
    """Training on one machine, which exchanges nothing."""
    return Training(model, sgd(model))


def data_parallel(model: Any, register: Callable[[Any], None] = lambda model: None, bucket: int = 25) -> Training:
    """DistributedDataParallel over gloo, with the communication hook that `register` sets."""
    wrapped = torch.nn.parallel.DistributedDataParallel(model, bucket_cap_mb=bucket)
    register(wrapped)
    return Training(wrapped, sgd(wrapped))


def wrap_in_ddp(model: Any, system: str, powersgd_rank: int, skip_warm_up: bool = False) -> Any:
    """Wrap a model in DDP with the hook of `system`: ddp (none), fp16, powersgd or hook (ours).

    The ranks must already have identical weights, since DDP's broadcast is turned off. `skip_warm_up` makes PowerSGD
    compress its first two steps too. That is for timing only: DDP then reorders the bucket under its error feedback.
    """
    bucket = ONE_BUCKET if system == "powersgd" else None
    wrapped = torch.nn.parallel.DistributedDataParallel(model, bucket_cap_mb=bucket, init_sync=False)
    if system == "powersgd":
        state = powersgd.PowerSGDState(None, matrix_approximation_rank=powersgd_rank, start_powerSGD_iter=2)
        if skip_warm_up:
            state.start_powerSGD_iter = 0
        wrapped.register_comm_hook(state, powersgd.powerSGD_hook)
    elif system != "ddp":
        {"fp16": _fp16, "hook": _codec}[system](wrapped)
    return wrapped


def servers(model: Any, compression: Mapping[str, Any] | None) -> Training:
    """`DistributedOptimizer`: gradients are summed on the servers."""
    optimizer = DistributedOptimizer(sgd(model), model, kvstore.create("dist_sync"), compression)
    return Training(model, optimizer, optimizer.synchronize)


@dataclass(frozen=True)
class System:
    """A way to train. `servers`: there is one on each host."""

    make: Callable[[Any], Training]
    servers: bool = False


def _fp16(model: Any) -> None:
    model.register_comm_hook(None, default_hooks.fp16_compress_hook)


def _power_sgd(model: Any) -> None:
    state = powersgd.PowerSGDState(None, matrix_approximation_rank=2, start_powerSGD_iter=2)
    model.register_comm_hook(state, powersgd.powerSGD_hook)


def _codec(model: Any) -> None:
    model.register_comm_hook(None, codec_hook())


SYSTEMS: dict[str, System] = {
    "DDP": System(data_parallel),
    "DDP, fp16 hook": System(partial(data_parallel, register=_fp16)),
    "DDP, PowerSGD hook": System(partial(data_parallel, register=_power_sgd, bucket=ONE_BUCKET)),
    "DDP, our codec_hook": System(partial(data_parallel, register=_codec)),
    "servers, raw": System(partial(servers, compression=None), servers=True),
    "servers, auto": System(partial(servers, compression={"type": "auto"}), servers=True),
}


Shapes = Sequence[tuple[int, ...]]
MODELS: dict[str, Shapes] = {
    "mlp": [(after, before) for before, after in pairwise((784, 1500, 1500, 1500, 1500, 3000, 10))],
    "resnet50": [(shape[0], math.prod(shape[1:])) for shape in resnet50_shapes() if len(shape) > 1],
}
"""The networks that speed-ups by compression were first reported for, as the shapes of their weights.

`mlp` has the hidden layers of the MLP in MXNet's pull request 8662, four of 1500 and one of 3000, and 784 inputs. A
convolution counts as the matrix of its output channels by everything that one of them sees. Biases and the scales of
normalisations are left out: they are a thousandth of the whole, and no codec makes them smaller.
"""


RESNETS: dict[str, dict[str, Any]] = {
    "resnet50": {"num_labels": 1000},
    "tiny": {"num_labels": 10, "embedding_size": 16, "hidden_sizes": [64, 256], "depths": [1, 1]},
}
"""Real models, as arguments of transformers' `ResNetConfig`, whose defaults describe ResNet-50."""


def resnet(name: str) -> Any:
    """Build one of `RESNETS` with random weights. Nothing is downloaded."""
    from transformers import ResNetConfig, ResNetForImageClassification  # takes seconds, and only this needs it

    return ResNetForImageClassification(ResNetConfig(**RESNETS[name]))


class OnlyWeights(torch.nn.Module):
    """A model whose gradients are random numbers and need next to no CPU time, as if a device computed them.

    It sleeps for the `seconds` that the device would take: a third in the forward pass, and the rest in the backward
    pass, in equal parts before each gradient.
    """

    def __init__(self, shapes: Shapes, seconds: float = 0.0) -> None:
        super().__init__()
        self.weights = torch.nn.ParameterList([torch.zeros(shape) for shape in shapes])
        self._gradient = torch.randn(max(map(math.prod, shapes)))
        self._seconds = seconds

    def forward(self) -> torch.Tensor:
        """A number whose derivative by each weight is that random number."""
        _sleep(self._seconds / 3)
        backward_seconds = self._seconds * 2 / 3 / len(self.weights)

        loss = torch.zeros(())
        for weight in self.weights:
            gradient = self._gradient[: weight.numel()].view_as(weight)
            loss = _Layer.apply(loss, weight, gradient, backward_seconds)
        return loss


class _Layer(torch.autograd.Function):
    """Passes the loss on, and gives its weight a gradient after sleeping for `seconds`."""

    @staticmethod
    def forward(context: Any, loss: torch.Tensor, weight: torch.Tensor, gradient: torch.Tensor, seconds: float) -> Any:
        context.gradient = gradient
        context.seconds = seconds
        return loss.clone()

    @staticmethod
    def backward(context: Any, derivative: torch.Tensor) -> Any:
        _sleep(context.seconds)
        return derivative, context.gradient.clone(), None, None


def _sleep(seconds: float) -> None:
    if seconds:  # even a sleep of no time would give up the core
        time.sleep(seconds)
