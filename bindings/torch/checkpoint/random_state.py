"""Saves and restores the random number generators of Python, NumPy and PyTorch."""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

import numpy as np

import torch

_DEPTH, _LONGEST_LIST = 5, 16
"""They reach the generator in `subset.dataset.transform.transforms[0].generator`, but no list of samples."""


def global_state() -> dict[str, Any]:
    """Of a GPU, only this process's current device counts."""
    version, words, gauss = random.getstate()
    state = {
        "python": (version, np.array(words, np.int64), gauss),
        "numpy": [part.astype(np.int64) if isinstance(part, np.ndarray) else part for part in np.random.get_state()],
        "cpu": torch.get_rng_state(),
    }
    if torch.cuda.is_initialized():
        state["cuda"] = torch.cuda.get_rng_state()
    return state


def set_global_state(state: Mapping[str, Any]) -> None:
    version, words, gauss = state["python"]
    random.setstate((version, tuple(words.tolist()), gauss))
    np.random.set_state(tuple(state["numpy"]))
    torch.set_rng_state(state["cpu"])
    if "cuda" in state and torch.cuda.is_initialized():
        torch.cuda.set_rng_state(state["cuda"])


@contextmanager
def seeded_temporarily(owner: object) -> Iterator[None]:
    """Seed the global generators for the block. Afterwards they, and those in `owner`'s attributes, are as before."""
    with ExitStack() as stack:
        stack.callback(set_global_state, global_state())
        _restore_generators(owner, stack, _DEPTH, set())
        random.seed(0)
        np.random.seed(0)
        torch.default_generator.manual_seed(0)
        yield


def _restore_generators(value: object, stack: ExitStack, depth: int, seen: set[int]) -> None:
    if id(value) in seen:
        return
    seen.add(id(value))
    if type(value) is random.Random:
        stack.callback(value.setstate, value.getstate())
    elif isinstance(value, np.random.Generator):
        stack.callback(setattr, value.bit_generator, "state", value.bit_generator.state)
    elif isinstance(value, (np.random.RandomState, torch.Generator)):
        stack.callback(value.set_state, value.get_state())
    elif depth and not isinstance(value, type | type(torch)):  # classes and modules belong to everybody
        members = value[:_LONGEST_LIST] if isinstance(value, list | tuple) else getattr(value, "__dict__", {}).values()
        for member in list(members):
            _restore_generators(member, stack, depth - 1, seen)
