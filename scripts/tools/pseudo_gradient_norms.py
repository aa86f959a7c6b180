"""How far the norms of healthy workers' pseudo-gradients differ: the basis of the default `outlier_factor`.

    python scripts/tools/pseudo_gradient_norms.py

Three workers train a small classifier with local steps and plain averaging; the last one differs from the others. The
table has the largest factor at which some round would leave a worker out.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

import torch
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

WORKERS, CLASSES, FEATURES = 3, 10, 32
OPTIMIZERS: dict[str, Callable[[Iterable[nn.Parameter]], torch.optim.Optimizer]] = {
    "AdamW": lambda parameters: torch.optim.AdamW(parameters, 3e-3),
    "SGD": lambda parameters: torch.optim.SGD(parameters, 0.02, momentum=0.9),
}


@dataclass(frozen=True)
class Worker:
    batch: int = 64
    steps: int = 30
    classes: range = range(CLASSES)
    noise: float = 0.0
    fresh_optimizer: bool = False
    warm_up: int = 1
    frozen_layer: bool = False


SCENARIOS = {
    "equal workers": (Worker(), Worker()),
    "disjoint classes": (Worker(classes=range(8)), Worker(classes=range(8, 10))),
    "half of the labels are random": (Worker(), Worker(noise=0.5)),
    "batches of 256 and of 4": (Worker(batch=256), Worker(batch=4)),
    "1 step and 30 steps": (Worker(steps=1), Worker()),
    "30 steps and 1 step": (Worker(), Worker(steps=1)),
    "fresh optimizer state in every round": (Worker(), Worker(fresh_optimizer=True)),
    "warm-up, 10 steps and 30 steps": (Worker(steps=10, warm_up=200), Worker(warm_up=200)),
    "a layer is frozen on the others": (Worker(frozen_layer=True), Worker()),
}
"""The settings of the other workers, and of the last."""


def largest_ratio(scenario: str, optimizer: str, rounds: int) -> float:
    """Return the largest `outlier_factor` at which a worker's norm dwarfs both others' in some round."""
    torch.manual_seed(0)
    others, last = SCENARIOS[scenario]
    workers, centers = [others] * (WORKERS - 1) + [last], 0.5 * torch.randn(CLASSES, FEATURES)
    nets = [nn.Sequential(nn.Linear(FEATURES, 64), nn.GELU(), nn.Linear(64, CLASSES)) for _ in workers]
    optimizers = [OPTIMIZERS[optimizer](net.parameters()) for net in nets]
    weights, largest = parameters_to_vector(nets[0].parameters()).detach(), 0.0
    for number in range(rounds):
        changes = []
        for worker, net, inner in zip(workers, nets, optimizers, strict=True):
            vector_to_parameters(weights.clone(), net.parameters())
            _train(worker, net, inner, centers, number * worker.steps)
            changes.append(parameters_to_vector(net.parameters()).detach() - weights)
        weights = weights + sum(changes) / WORKERS
        sizes = [(float(change.norm()), worker.steps) for change, worker in zip(changes, workers, strict=True)]
        for norm, steps in sizes:
            ratios = sorted(norm / (other * max(1, steps / other_steps)) for other, other_steps in sizes)
            largest = max(largest, ratios[WORKERS // 2])
    return largest


def _train(worker: Worker, net: nn.Sequential, inner: torch.optim.Optimizer, centers: torch.Tensor, done: int) -> None:
    net[0].requires_grad_(not worker.frozen_layer)
    if worker.fresh_optimizer:
        inner.state.clear()
    for step in range(done, done + worker.steps):
        inner.param_groups[0]["lr"] = inner.defaults["lr"] * min(1, (step + 1) / worker.warm_up)
        labels = torch.randint(worker.classes.start, worker.classes.stop, (worker.batch,))
        inputs = centers[labels] + torch.randn(worker.batch, FEATURES)
        labels = labels.where(torch.rand(worker.batch) >= worker.noise, torch.randint(CLASSES, (worker.batch,)))
        torch.autograd.backward(nn.functional.cross_entropy(net(inputs), labels))
        inner.step()
        inner.zero_grad()


def main() -> None:
    torch.set_num_threads(1)
    print(f"| the last worker and the others | {' | '.join(OPTIMIZERS)} |\n|---|--:|--:|")
    for scenario in SCENARIOS:
        print(f"| {scenario} | {' | '.join(f'{largest_ratio(scenario, name, 15):.1f}' for name in OPTIMIZERS)} |")


if __name__ == "__main__":
    main()
