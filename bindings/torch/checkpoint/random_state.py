"""Saves and restores the random number generators of Python, NumPy and PyTorch."""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

import numpy as np

import torch

_DEPTH = 5
"""How deep to search an object for generators. It reaches `subset.dataset.transform.transforms[0].generator`."""
_MAX_SEARCHED_ITEMS = 16
"""How many items of a list or tuple are searched for generators, so that a list of samples is not traversed."""


def global_state() -> dict[str, Any]:
    """Return the states of the global generators of Python, NumPy and PyTorch.

    If CUDA is initialized, the generator of the current device is included, but not those of other devices.
    """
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
    """Restore the global generators from a result of `global_state`. CUDA's is skipped if CUDA is not initialized."""
    version, words, gauss = state["python"]
    random.setstate((version, tuple(words.tolist()), gauss))
    np.random.set_state(tuple(state["numpy"]))
    torch.set_rng_state(state["cpu"])
    if "cuda" in state and torch.cuda.is_initialized():
        torch.cuda.set_rng_state(state["cuda"])


def seed_globally(seed: int, device: torch.device) -> None:
    """Seed the global generators of Python, NumPy, PyTorch's CPU, and all devices of this device's type.

    Unlike `torch.manual_seed`, this is fast enough to call in every step.
    """
    random.seed(seed)
    np.random.seed(seed)
    torch.default_generator.manual_seed(seed)
    if device.type != "cpu":
        backend = getattr(torch, device.type)
        getattr(backend, "manual_seed_all", backend.manual_seed)(seed)  # MPS has only one device.


def gpu_generators(device: torch.device) -> tuple[torch.Generator, ...]:
    """Return the global generators of all devices of this type, or () if its backend lists none.

    They are `torch.<type>.default_generators`, so the CPU gives (). Using them allocates nothing on those devices.
    """
    return tuple(getattr(getattr(torch, device.type), "default_generators", ()))


def set_initial_seed(seed: int) -> None:
    """Set the value that `torch.initial_seed()` returns, without changing the random numbers that follow.

    The seed is the first 8 bytes of the CPU generator's state.
    """
    state = torch.get_rng_state()
    state.numpy()[:8].view(np.uint64)[0] = seed
    torch.set_rng_state(state)


@contextmanager
def seeded_temporarily(owner: object, seed: int = 0) -> Iterator[None]:
    """Seed the global generators and those found in `owner`'s attributes, and restore them after the block.

    The global ones are those of Python, NumPy and PyTorch's CPU, and get `seed` modulo 2**32. Each generator within
    `_DEPTH` levels of `owner` gets its own seed, which is derived from that.
    """
    # NumPy accepts only seeds below 2**32. Each of the owner's generators gets its own seed, derived from this one.
    seed %= 2**32
    seeds = random.Random(seed)
    with ExitStack() as stack:
        stack.callback(set_global_state, global_state())
        for generator in _generators(owner, _DEPTH, set()):
            _seed(generator, seeds.getrandbits(32), stack)
        seed_globally(seed, torch.device("cpu"))
        yield


def _seed(generator: Any, seed: int, restore: ExitStack) -> None:
    """Seed a Python, NumPy or PyTorch generator, and add a callback to `restore` that resets its previous state."""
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
    """Yield the random generators that are reachable from `value` through `depth` levels of attributes and lists.

    Only the first `_MAX_SEARCHED_ITEMS` items of a list or tuple are searched, and no dicts, classes or Python modules.
    `seen` collects the IDs of visited objects, so that each generator is yielded once.
    """
    if id(value) in seen:
        return
    seen.add(id(value))

    if type(value) is random.Random or isinstance(value, (np.random.Generator, np.random.RandomState, torch.Generator)):
        yield value
    elif depth and not isinstance(value, type | type(torch)):  # Classes and modules are shared by the whole process.
        members = (
            value[:_MAX_SEARCHED_ITEMS] if isinstance(value, list | tuple) else getattr(value, "__dict__", {}).values()
        )
        for member in list(members):
            yield from _generators(member, depth - 1, seen)
