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


def seed_globally(seed: int, device: torch.device) -> None:
    """Unlike `torch.manual_seed`, it is fast enough for every step."""
    random.seed(seed)
    np.random.seed(seed)
    torch.default_generator.manual_seed(seed)
    if device.type != "cpu":
        backend = getattr(torch, device.type)
        getattr(backend, "manual_seed_all", backend.manual_seed)(seed)  # MPS has only one device


def gpu_generators(device: torch.device) -> tuple[torch.Generator, ...]:
    """Return the global generators of all devices of this type. Using them allocates nothing on those devices."""
    return tuple(getattr(getattr(torch, device.type), "default_generators", ()))


def set_initial_seed(seed: int) -> None:
    """Set the result of `torch.initial_seed()`, but not the numbers that follow. Saved states begin with that value."""
    state = torch.get_rng_state()
    state.numpy()[:8].view(np.uint64)[0] = seed
    torch.set_rng_state(state)


@contextmanager
def seeded_temporarily(owner: object, seed: int = 0) -> Iterator[None]:
    """Seed the global generators, and those in `owner`'s attributes, for the block. Afterwards they are as before."""
    seed %= 2**32
    seeds = random.Random(seed)
    with ExitStack() as stack:
        stack.callback(set_global_state, global_state())
        for generator in _generators(owner, _DEPTH, set()):
            _seed(generator, seeds.getrandbits(32), stack)
        seed_globally(seed, torch.device("cpu"))
        yield


def _seed(generator: Any, seed: int, restore: ExitStack) -> None:
    if isinstance(generator, random.Random):
        restore.callback(generator.setstate, generator.getstate())
        generator.seed(seed)
    elif isinstance(generator, np.random.Generator):
        restore.callback(setattr, generator.bit_generator, "state", generator.bit_generator.state)
        generator.bit_generator.state = type(generator.bit_generator)(seed).state
    elif isinstance(generator, np.random.RandomState):
        restore.callback(generator.set_state, generator.get_state())
        generator.seed(seed)
    else:
        restore.callback(generator.set_state, generator.get_state())
        generator.manual_seed(seed)


def _generators(value: object, depth: int, seen: set[int]) -> Iterator[Any]:
    if id(value) in seen:
        return
    seen.add(id(value))
    if type(value) is random.Random or isinstance(value, (np.random.Generator, np.random.RandomState, torch.Generator)):
        yield value
    elif depth and not isinstance(value, type | type(torch)):  # classes and modules belong to everybody
        members = value[:_LONGEST_LIST] if isinstance(value, list | tuple) else getattr(value, "__dict__", {}).values()
        for member in list(members):
            yield from _generators(member, depth - 1, seen)
