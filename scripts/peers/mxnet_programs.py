"""Seeded random programs for `mx.kv`, and a record of their results on MXNet 1.9.1. A test runs them on `mxnet_like`.

    scripts/peers/setup_mxnet
    .venv-mxnet/bin/python scripts/peers/mxnet_programs.py tests/bindings/mxnet_programs.npz

They avoid the differences that docs/how_to/mxnet.md lists. They draw only from `Random.random`, whose sequence is
the same in all releases of Python.
"""

from __future__ import annotations

import json
import math
import operator
import sys
from collections.abc import Iterator, Sequence
from random import Random
from typing import Any

import numpy as np

PROGRAMS = 200
WARMUP: dict[str, Sequence[Any]] = {
    "warmup_steps": [0, 3],
    "warmup_begin_lr": [0, 0.0005],
    "warmup_mode": ["linear", "linear", "constant"],
}
RATES = [0.002, 0.05, 0.1]
# The values of each class's arguments, in the order of their positions.
SCHEDULES: dict[str, dict[str, Sequence[Any]]] = {
    "FactorScheduler": {"step": [2, 3], "factor": [0.5], "stop_factor_lr": [1e-8, 0.0008], "base_lr": RATES},
    "MultiFactorScheduler": {"step": [[2, 5], [4]], "factor": [0.1, 0.5], "base_lr": RATES},
    "PolyScheduler": {"max_update": [6, 20], "base_lr": RATES, "pwr": [1, 2], "final_lr": [0, 0.001]},
    "CosineScheduler": {"max_update": [6, 20], "base_lr": RATES, "final_lr": [0, 0.001]},
}
OPTIMIZERS: dict[str, dict[str, Sequence[Any]]] = {
    "SGD": {"momentum": [0.0, 0.9], "lazy_update": [True, False]},
    "NAG": {"momentum": [0.5, 0.9]},
    "Adam": {"learning_rate": RATES, "beta1": [0.8], "beta2": [0.95], "epsilon": [1e-4], "lazy_update": [True, False]},
    "AdaGrad": {"eps": [1e-3]},
    "RMSProp": {
        "learning_rate": RATES,
        "gamma1": [0.8],
        "gamma2": [0.7],
        "epsilon": [1e-3],
        "centered": [False, True],
        "clip_weights": [0.9],
    },
    "Signum": {"learning_rate": RATES, "momentum": [0.8], "wd_lh": [0.05]},  # MXNet fails on wd_lh without momentum
}
OPTIONS = {"learning_rate": RATES, "wd": [0.01, 0.1], "rescale_grad": [0.5, 1 / 96], "clip_gradient": [0.3, 1.0]}
OPERATORS = (operator.add, operator.sub, operator.mul, operator.truediv)
IN_PLACE = (operator.iadd, operator.isub, operator.imul, operator.itruediv)


class Program:
    """One seed's choices. `mx` is MXNet or `mxnet_like`."""

    def __init__(self, mx: Any, seed: int) -> None:
        self._mx, self._random = mx, Random(seed)

    def pick(self, choices: Sequence[Any]) -> Any:
        return choices[int(self._random.random() * len(choices))]

    def array(self, shape: tuple[int, ...], dtype: str = "float32", device: int = 0) -> Any:
        """Its elements are not 0, and their sums are exact in any order."""
        numbers = [self.pick([-1, 1]) * self.pick(range(1, 64)) for _ in range(math.prod(shape))]
        return self._mx.nd.array(np.reshape(numbers, shape) / 64, self._mx.cpu(device), dtype)

    def call(self, kind: Any, arguments: dict[str, Sequence[Any]], required: int, **keywords: Any) -> Any:
        """Pass some arguments by position, some by name, and omit the others."""
        values = [(name, self.pick(choices)) for name, choices in arguments.items()]
        count = self.pick(range(required, len(values) + 1))
        keywords = {name: value for name, value in keywords.items() if name not in arguments}
        keywords |= {name: value for name, value in values[count:] if name == "base_lr" or self.pick([True, False])}
        return kind(*(value for _, value in values[:count]), **keywords)

    def training(self) -> Iterator[tuple[str, Any]]:
        mx, name, schedule = self._mx, self.pick([*OPTIMIZERS]), self.pick([None, *SCHEDULES])
        options = {option: self.pick(values) for option, values in OPTIONS.items() if self.pick([True, False])}
        if schedule:
            options["lr_scheduler"] = self.call(getattr(mx.lr_scheduler, schedule), SCHEDULES[schedule] | WARMUP, 1)
        kv, shape = mx.kv.create(self.pick(["local", "device"])), self.pick([(2,), (2, 2)])
        kv.set_optimizer(self.call(getattr(mx.optimizer, name), OPTIMIZERS[name], 0, **options))
        keys, devices = self.pick([[3], [0, 1], ["a_weight", "a_bias"]]), self.pick([1, 2, 3])
        kv.init(keys, [self.array(shape) for _ in keys])
        for step in range(8):
            key, out = self.pick(keys), mx.nd.zeros(shape)
            gradients = [self.array(shape, device=device) * np.float64(0.5) for device in range(devices)]
            if self.pick([True, False]):
                kv.pushpull(key, gradients, out)
            else:
                kv.push(key, gradients, -step)
                kv.pull(key, out, -step)
            yield f"{name} with {schedule}, step {step}", out

    def arithmetic(self) -> Iterator[tuple[str, Any]]:
        dtype = self.pick(["float32", "float64"])
        scalars = [3, -2, 4.0, 0.5, np.int64(5), np.float64(-0.25), np.float32(8)]
        for _ in range(3):
            left, right = self.array((2,), dtype), self.pick([self.array((2,), dtype), self.pick(scalars)])
            function = self.pick(OPERATORS + IN_PLACE)
            if function in OPERATORS and self.pick([True, False]):
                left, right = right, left
            yield f"{function.__name__} of {type(left).__name__} and {type(right).__name__}", function(left, right)
        left, right = self.array((2,)), self.array((2,))
        yield "comparisons", ((left > 0) - (right > 0)) * self.pick(scalars)
        yield "a mask", (left > 0) * 0.5 * right


def run(mx: Any) -> tuple[list[list[Any]], Any]:
    """Return the label and the size of each result, and all their elements. A label has the dtype and the shape."""
    labels, values = [], []
    for seed in range(PROGRAMS):
        program = Program(mx, seed)
        for label, array in (*program.training(), *program.arithmetic()):
            result = array.asnumpy()
            labels.append([f"seed {seed}: {label}, {result.dtype}{list(result.shape)}", result.size])
            values.append(result.ravel())
    return labels, np.concatenate(values).astype(np.float32)


if __name__ == "__main__":
    import mxnet

    recorded_labels, recorded_values = run(mxnet)
    np.savez_compressed(sys.argv[1], labels=json.dumps(recorded_labels), values=recorded_values)
