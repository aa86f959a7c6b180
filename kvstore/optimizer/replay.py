"""Lets a worker repeat an update that a server has made with a built-in rule, with the same result bit for bit.

These rules use only correctly rounded operations, so every machine gets the same result from the same numbers. Powers
and cosines are not among those operations: the server computes them, and sends them as `Rates`. A rule of the user is
never repeated, since it may be random or depend on the process.
"""

from __future__ import annotations

import sys
from functools import lru_cache
from typing import Any, TypeGuard

import xxhash

from kvstore.errors import ParameterError
from kvstore.optimizer.adaptive import AdaGrad, Adam, AdamW, RmsProp
from kvstore.optimizer.rules import ElementwiseRule, Nag, Sgd, Signum, Test
from kvstore.optimizer.spec import Array, Optimizer, OptimizerSpec, create_optimizer, spec_from_json, spec_to_json

REPLAYED: dict[str, type[ElementwiseRule[Any]]] = {
    "sgd": Sgd,
    "nag": Nag,
    "signum": Signum,
    "test": Test,
    "adam": Adam,
    "adamw": AdamW,
    "adagrad": AdaGrad,
    "rmsprop": RmsProp,
}
"""The built-in rules whose updates a worker can repeat, by name."""


def is_replayable(rule: Optimizer[Any]) -> TypeGuard[ElementwiseRule[Any]]:
    """Return whether workers can repeat this rule's updates: its class is exactly the built-in one of its name."""
    return type(rule) is REPLAYED.get(rule.spec.name)


@lru_cache(maxsize=4)
def rule_to_json(rule: ElementwiseRule[Any]) -> str:
    """Serialize the rule's name and parameters as JSON.

    The schedule and the multipliers are omitted: they may be long, and the `Rates` already include them.
    """
    return spec_to_json(OptimizerSpec(name=rule.spec.name, params=rule.spec.params))


@lru_cache(maxsize=4)
def rule_from_json(text: str) -> ElementwiseRule[Any]:
    """Build the rule that `rule_to_json` serialized. Raises ParameterError unless it is one of `REPLAYED`.

    The four most recent rules are cached, so equal texts usually give the same object.
    """
    spec = spec_from_json(text)
    if spec.name not in REPLAYED:
        raise ParameterError(f"optimizer {spec.name!r} is not one of {', '.join(REPLAYED)}", parameter="spec")
    rule = create_optimizer(spec)
    assert isinstance(rule, ElementwiseRule)
    return rule


def checksum(value: Array) -> int:
    """Return a 62-bit hash of a contiguous array's bytes: their XXH3-64 without its two lowest bits.

    A sum of the bit patterns would not do: two elements that are rounded in opposite directions would cancel out.
    """
    return xxhash.xxh3_64_intdigest(value.data) >> 2


def has_standard_arithmetic() -> bool:
    """Return False if this thread flushes subnormal numbers to zero, as after `torch.set_flush_denormal(True)`."""
    # Half of the smallest normal number is subnormal, so it survives only if subnormal numbers are kept.
    return sys.float_info.min / 2 * 2 == sys.float_info.min
