"""A small training run under each binding, and what users do to its model in mid-training."""

import copy
import io
import logging

import torch
from torch import nn
from torch.nn.utils import parametrize, prune

from kvstore.bindings.torch import DistributedOptimizer, LocalSteps, Trainer, broadcast_parameters

RATE = 0.02


def linear(inputs, outputs, seed):
    layer, generator = nn.Linear(inputs, outputs), torch.Generator().manual_seed(seed)
    for weight in layer.parameters():
        weight.data = torch.randn(weight.shape, generator=generator) / inputs**0.5
    return layer


def model(seed=0):
    """The middle layers are large enough for a fingerprint that is a projection."""
    layers = linear(5, 70, seed), linear(70, 70, seed + 100), linear(70, 70, seed + 200), linear(70, 1, seed + 300)
    return nn.Sequential(layers[0], nn.Tanh(), layers[1], layers[2], layers[3])


class Run:
    """One rank's training with plain SGD; `binding` None is one process."""

    def __init__(self, binding=None, store=None, frozen=(), **settings):
        self.binding, self.store, self.rank = binding, store, store.rank if store else 0
        self.net, self.steps = model(), 0
        for place in frozen:
            self.net[place].requires_grad_(False)
        self.local = self.trainer = None
        if binding in ("LocalSteps", "delayed"):
            settings = {"compression_params": None, **settings}
            settings |= {"delay": 1, "fragments": 2} if binding == "delayed" else {}
            self.local = LocalSteps(self.net, 4, store, optimizer=(), **settings)
        elif binding == "Trainer":
            self.trainer = Trainer(self.net, torch.optim.SGD, {"lr": RATE}, store)
        elif binding == "servers":
            self.trainer = Trainer(self.net, "sgd", {"learning_rate": RATE}, store)
        self.new_optimizer()

    def new_optimizer(self):
        """What one process has to do as well once the model has other parameters."""
        self.optimizer = torch.optim.SGD(self.net.parameters(), RATE)
        if self.binding == "DistributedOptimizer":
            self.optimizer = DistributedOptimizer(self.optimizer, self.net.named_parameters(), self.store)
        if self.local:
            self.local.add_optimizer(self.optimizer)

    def train(self, steps, own_data=False):
        for _ in range(steps):
            generator = torch.Generator().manual_seed(self.steps + 1000 * self.rank * own_data)
            inputs = torch.randn(8, 5, generator=generator).to(self.net[0].bias.dtype)
            self.net.zero_grad()
            (self.net(inputs) - inputs.sum(1, keepdim=True).sin()).square().mean().backward()
            (self.trainer or self.optimizer).step()
            if self.local:
                self.local.step()
            self.steps += 1
        return self

    def weights(self):
        return {name: tensor.clone() for name, tensor in self.net.state_dict().items()}


class Adapted(nn.Module):
    """A layer with a low-rank adapter, as peft makes it."""

    def __init__(self, base):
        super().__init__()
        self.base, self.down, self.up = base, linear(70, 2, 1), linear(2, 70, 2)

    def forward(self, inputs):
        return self.base(inputs) + 0.1 * inputs @ self.down.weight.T @ self.up.weight.T


def load(run):
    run.net.load_state_dict(model(1).state_dict())


def roll_back(run):
    earlier = run.weights()
    run.train(7).net.load_state_dict(earlier)


def load_on_rank_0_and_broadcast(run):
    if run.rank == 0:
        run.net.load_state_dict(model(2).state_dict())
    if run.store:
        broadcast_parameters(run.net, kvstore=run.store)


def assign(run):
    run.net.load_state_dict(model(3).state_dict(), assign=True)
    run.new_optimizer()


def set_data(run):
    run.net[2].weight.data = model(4)[2].weight.data
    run.net[3].weight.data[:3] = 0.5


def clamp_at_every_step(run):
    for _ in range(5):
        run.net[0].weight.data.clamp_(-0.3, 0.3)
        run.train(1)


def swap_for_evaluation(run):
    if run.rank == 0:
        own = run.weights()
        run.net.load_state_dict(model(5).state_dict())
        run.net.load_state_dict(own)


def copy_and_save(run):
    torch.save(run.net, io.BytesIO())
    copy.deepcopy(run.net)(torch.ones(5)).backward()


def freeze_and_unfreeze(run):
    run.net[0].requires_grad_(False)
    run.train(9).net[0].requires_grad_(True)


def unfreeze(run):
    run.net[3].requires_grad_(True)
    run.new_optimizer()


def resize_head(run):
    run.net[4] = linear(70, 3, 6)
    run.new_optimizer()


def tie(run):
    run.net[3].weight = run.net[2].weight
    run.new_optimizer()


def to_double(run):
    run.net.double()
    run.new_optimizer()


def add_a_mask(run):
    prune.l1_unstructured(run.net[0], "weight", 0.5)
    run.new_optimizer()


def add_a_parametrization(run):
    parametrize.register_parametrization(run.net[4], "weight", nn.Tanh())
    run.new_optimizer()


def add_and_merge_an_adapter(run):
    run.net[2] = adapted = Adapted(run.net[2].requires_grad_(False))
    run.new_optimizer()
    run.train(5)
    adapted.base.weight.data += 0.1 * adapted.up.weight.data @ adapted.down.weight.data
    run.net[2] = adapted.base
    run.new_optimizer()


EDITS = (
    unfreeze, load, roll_back, load_on_rank_0_and_broadcast, assign, set_data, clamp_at_every_step, swap_for_evaluation,
    copy_and_save, freeze_and_unfreeze, resize_head, add_and_merge_an_adapter, tie, to_double, add_a_mask,
    add_a_parametrization,
)  # fmt: skip


def assert_same(found, expected, tolerance=0.0):
    torch.testing.assert_close(found, expected, rtol=tolerance, atol=tolerance)


def warnings_in(caplog):
    return [text for name, level, text in caplog.record_tuples if name == "kvstore" and level >= logging.WARNING]
