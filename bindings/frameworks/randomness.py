"""`OwnRandomness`: gives each machine its own dropout masks, noise and augmentations, although all have one seed."""

from __future__ import annotations

import base64
import hashlib
import random
import zlib
from collections.abc import Callable, Sequence
from typing import Any, Literal, NamedTuple

import numpy as np
import torch

from kvstore.bindings.torch.checkpoint.random_state import (
    global_state,
    gpu_generators,
    seed_globally,
    set_global_state,
    set_initial_seed,
)
from kvstore.bindings.torch.checkpoint.serialize import deserialize, serialize
from kvstore.values.dtypes import NDArray


class _Offsets(NamedTuple):
    """The numbers that this process adds to a step's seed, for each kind of generator.

    Generators of one kind have equal offsets if the script has left them equal.
    """

    python: int = 0
    numpy: int = 0
    gpus: tuple[int, ...] = ()


class OwnRandomness:
    """Gives each replica its own random numbers, by seeding the global generators in every step.

    The first replica is never seeded, and draws the same numbers as without gradkv. The others' seeds follow from the
    script's seed, the replica and the step. So a join or a resume needs no state, and may load another machine's
    generators.

    The script's seed is `torch.initial_seed()`, which keeps its value, also in the frameworks' checkpoints. A script
    may seed only another generator by rank, so the processes of a replica compare their generators before the first
    step, through the replica's `all_gather`.
    """

    def __init__(self, replica: int, device: torch.device, all_gather: Callable[[NDArray], Sequence[NDArray]]) -> None:
        """Record the script's seed and the state of the generators. Nothing is seeded or exchanged yet."""
        self._replica = replica
        self._device = device
        self._all_gather = all_gather
        self._seed = torch.initial_seed()
        self._initial_state = self._state()
        self._offsets = _Offsets()
        self._seeded: dict[str, int] = {}
        """The last step for which each stage was seeded."""
        self._final_state = ""
        """The first replica's encoded generators, as it sent them in the last `finish`.

        Frameworks finish twice, and the state has 10 kB, so an unchanged state is not sent again.
        """

    def seed_stage(self, stage: Literal["loading", "training"], step: int) -> None:
        """Seed this replica's global generators for one `stage` of `step`. The first replica's are left alone.

        Further calls for the same stage and step do nothing. Each stage is seeded separately, because a framework may
        restore its generators between the two.
        """
        if self._seeded.get(stage) == step:
            return

        # In the first call of a run, record the generators that `after_training` restores.
        if not self._seeded:
            self._final_state = ""
            self._seed = torch.initial_seed()
            self._initial_state = self._state()
            if self._replica:
                self._offsets = self._compare_generators()

        self._seeded[stage] = step

        # Seeding also changes `torch.initial_seed()`, so the script's value is put back.
        if self._replica:
            script_seed = torch.initial_seed()
            step_seed = _digest(f"{script_seed} {self._replica} {step} {stage}".encode())
            self._seed_generators(step_seed)
            set_initial_seed(script_seed)

    def final_note(self) -> tuple[int, str] | None:
        """Return the first replica's seed and encoded generators, for `after_training`. Other replicas return None.

        The generators are "" if they are unchanged since they were last sent.
        """
        if self._replica:
            return None

        state = base64.b64encode(zlib.compress(serialize(self._state()).tobytes())).decode()
        return self._seed, "" if state == self._final_state else state

    def after_training(self, of_first: tuple[int, str] | None) -> None:
        """Give this replica the first replica's generators, from that replica's `final_note`, `of_first`.

        The rest of the script may rely on equal numbers on all machines, for example to split the next dataset. If the
        first replica has another seed or sent no note, this replica returns to its generators from before training.
        """
        self._seeded.clear()

        # The note is a pair of the seed and the encoded generators, which are "" if they have not changed.
        if of_first is not None:
            self._final_state = of_first[1] or self._final_state
        if self._replica == 0:
            return

        self._set_state(self._initial_state)
        if of_first is not None and of_first[0] == self._seed and self._final_state:
            # Generators that the script has seeded by rank keep their own state.
            python, numpy, gpus = self._offsets
            is_own = {"python": python, "numpy": numpy, "cuda": any(gpus), "gpus": any(gpus)}
            own_states = {name: state for name, state in self._initial_state.items() if is_own.get(name)}
            state = deserialize(zlib.decompress(base64.b64decode(self._final_state)), "the first machine's generators")

            # The states of another type of device cannot be loaded.
            if state["device"] != self._device.type:
                state["gpus"] = []
            self._set_state(state | own_states)

    def _compare_generators(self) -> _Offsets:
        """Compare the generators of the replica's processes, and return this process's offsets. It is a collective.

        A generator's offset is the position of the first generator of its kind that is equal to it.
        """
        # There are three kinds of generator: Python's, NumPy's and the GPUs'. Each kind has a list of digests.
        own_digests = [[_digest(serialize([self._initial_state[name]]).tobytes())] for name in ("python", "numpy")]
        own_digests.append([_digest(str(gpu.initial_seed()).encode()) for gpu in gpu_generators(self._device)])
        processes = [
            deserialize(data, "the seeds of another process") for data in self._all_gather(serialize(own_digests))
        ]

        offsets = []
        for kind, digests in enumerate(own_digests):
            all_digests = [digest for process in processes for digest in process[kind]]
            offsets += [all_digests.index(digest) for digest in digests]
        return _Offsets(offsets[0], offsets[1], tuple(offsets[2:]))

    def _seed_generators(self, seed: int) -> None:
        """Seed all global generators with `seed`, plus this process's offset for Python's, NumPy's and the GPUs'."""
        seed_globally(seed, self._device)

        python, numpy, gpus = self._offsets
        if python:
            random.seed(seed + python)
        if numpy:
            np.random.seed((seed + numpy) % 2**32)
        for gpu, offset in zip(gpu_generators(self._device), gpus, strict=False):
            gpu.manual_seed(seed + offset)

    def _state(self) -> dict[str, Any]:
        """Return the state of the global generators, including those of the device's GPUs."""
        gpus = [gpu.get_state() for gpu in gpu_generators(self._device)]
        return global_state() | {"device": self._device.type, "gpus": gpus}

    def _set_state(self, state: dict[str, Any]) -> None:
        """Set the global generators, and those of the device's GPUs, to a result of `_state`."""
        for gpu, saved in zip(gpu_generators(self._device), state["gpus"], strict=False):
            gpu.set_state(saved)
        set_global_state(state)


def _digest(data: bytes) -> int:
    """Return a 32-bit hash of `data`."""
    return int.from_bytes(hashlib.blake2b(data, digest_size=4).digest())
