"""One worker of a job of `scripts/bench/round.py`, for any of the systems that it compares.

MXNet and MPI run this file in their own environments, so it imports each system's packages only when it needs them.
"""

from __future__ import annotations

import json
import math
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

# The helpers come from this checkout, but gradkv from the one that PYTHONPATH names.
sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from scripts.peers.server_cpu import cpu_ms, find_servers, resident_bytes

del sys.path[0]

THRESHOLD = 0.5
CODECS: dict[str, dict[str, Any]] = {
    "raw": {},
    "2bit": {"type": "2bit", "threshold": THRESHOLD},
    "2bit-default": {"type": "2bit"},
    "auto": {"type": "auto"},
}
PERIOD = 250_007
"""A worker's gradients repeat after this many elements, so that the expected result is cheap to compute. It is a prime,
so that keys of equal size still differ."""

Shapes = Sequence[Sequence[int]]


class Case(NamedTuple):
    """One kind of round. `load` names the arrays' shapes, and `calls` is a form that `Arrays.exchange` knows."""

    load: str
    calls: str
    rounds: int
    """The timed rounds in each block."""
    library: str = "numpy"


class Job(NamedTuple):
    """One start of a system. Its cases take turns, with a block of rounds each, so that drift affects all alike."""

    system: str
    """gloo, mpi, mxnet, ours, shared (ours through shared memory), or other (ours from another checkout)."""
    codec: str
    cases: tuple[Case, ...]
    warm: int
    """The untimed rounds of each case, before the first block."""
    blocks: int = 1
    workers: int = 2
    servers: int = 2
    momentum: float = 0.0


class Connection(NamedTuple):
    """A worker's access to its system. It has a `store` or an in-place `all_reduce` of a NumPy array."""

    rank: int
    barrier: Callable[[], object]
    store: Any = None
    all_reduce: Any = None
    wait: Callable[[], object] = lambda: None
    """Waits for the calls that have returned without finishing, as all of MXNet's do."""


@contextmanager
def connect(job: Job, folder: Path) -> Iterator[Connection]:
    if job.system == "gloo":
        import torch
        import torch.distributed as dist

        rank = int(os.environ["RANK"])
        address = (folder / "rendezvous").as_uri()
        dist.init_process_group("gloo", address, timedelta(minutes=2), world_size=job.workers, rank=rank)
        yield Connection(rank, dist.barrier, all_reduce=lambda flat: dist.all_reduce(torch.from_numpy(flat)))
        dist.destroy_process_group()  # without it, the process sometimes aborts at its exit
    elif job.system == "mpi":
        from mpi4py import MPI  # type: ignore[import-not-found]

        world = MPI.COMM_WORLD
        yield Connection(world.rank, world.Barrier, all_reduce=lambda flat: world.Allreduce(MPI.IN_PLACE, flat))
    elif job.system == "mxnet":
        import mxnet

        theirs = mxnet.kv.create("dist_sync")
        yield Connection(theirs.rank, theirs._barrier, theirs, wait=mxnet.nd.waitall)
    else:
        import kvstore

        with kvstore.create("dist_sync") as store:
            if job.momentum > 0:
                store.set_optimizer("sgd", learning_rate=0.01, momentum=job.momentum)
            yield Connection(store.rank, store.barrier, store)


def gradient_period(rank: int, size: int) -> Any:
    """Return the first period of a rank's `size` gradient elements, which are the same in each round.

    They are multiples of 2**-16, so that their sum in float32 is exact in any order.
    """
    normal = np.random.RandomState(rank).standard_normal(min(size, PERIOD))
    return (np.round(normal * 2**16) / 2**16).astype(np.float32)


def expected_result(job: Job, size: int, rounds: int) -> Any:
    """Return all elements that the last of `rounds` rounds must give, or None if we have no exact model of the job."""
    if job.codec not in ("raw", "2bit") or job.momentum > 0:
        return None

    gradients = np.stack([gradient_period(rank, size) for rank in range(job.workers)])
    sent = gradients
    if job.codec == "2bit":
        residuals = np.zeros_like(gradients)
        for _ in range(rounds):
            residuals += gradients
            sent = np.sign(residuals) * (np.abs(residuals) >= THRESHOLD) * np.float32(THRESHOLD)
            residuals -= sent
    return np.resize(sent.sum(axis=0), size)


def split(flat: Any, shapes: Shapes) -> list[Any]:
    """Return consecutive views of a flat array or tensor, with these shapes."""
    views = []
    start = 0
    for shape in shapes:
        stop = start + math.prod(shape)
        views.append(flat[start:stop].reshape(shape))
        start = stop
    return views


class Arrays:
    """The keys, gradients and outputs of one case. Every system gets separate arrays and fills separate arrays."""

    def __init__(self, connection: Connection, library: str, calls: str, shapes: Shapes, first_key: int) -> None:
        self.connection = connection
        self.library = library
        self.calls = calls
        self.size = sum(map(math.prod, shapes))
        self.keys = list(range(first_key, first_key + len(shapes)))

        # `convert` makes a new array of the library from a NumPy array.
        self.convert: Callable[[Any], Any] = np.array
        if library == "torch":
            import torch

            self.convert = torch.tensor
            self.concatenate = torch.cat
        elif library == "mxnet":
            import mxnet

            self.convert = mxnet.nd.array

        self.sources = split(np.resize(gradient_period(connection.rank, self.size), self.size), shapes)
        self.outs: list[Any] = [self.convert(np.zeros(shape, np.float32)) for shape in shapes]
        if calls in ("packed", "all-reduce"):
            self.flat: Any = self.convert(np.zeros(self.size, np.float32))
            self.views = split(self.flat, shapes)

        if calls == "packed":
            connection.store.init(first_key, self.flat)
        elif calls != "all-reduce":
            connection.store.init(self.keys, self.outs)

    def timed_round(self) -> float:
        """Run one round, and return the milliseconds until all outputs hold the new values."""
        # The gradients are new arrays in each round, as in training. MXNet also overwrites those that it was given.
        gradients = [self.convert(source) for source in self.sources]
        self.connection.wait()
        self.connection.barrier()

        start = time.perf_counter()
        self.exchange(gradients)
        self.connection.wait()
        return (time.perf_counter() - start) * 1e3

    def exchange(self, gradients: list[Any]) -> None:
        store = self.connection.store
        keys = self.keys
        outs = self.outs
        match self.calls:
            case "pushpull-lists":
                store.pushpull(keys, gradients, out=outs)
            case "pushpull-tuples":
                store.pushpull(tuple(keys), tuple(gradients), out=tuple(outs))
            case "pushpull-dictionaries":
                store.pushpull(dict(zip(keys, gradients, strict=True)), out=dict(zip(keys, outs, strict=True)))
            case "packed":
                # A store checks each array that it gets, so the caller who packs them pays for that too.
                for gradient, out, view in zip(gradients, outs, self.views, strict=True):
                    if not (gradient.shape == out.shape == view.shape and gradient.dtype == out.dtype == view.dtype):
                        raise ValueError("an array has changed its shape or dtype")
                self.pack(gradients)
                store.pushpull(keys[0], self.flat, out=self.flat)
                self.unpack()
            case "all-reduce":
                self.pack(gradients)
                self.connection.all_reduce(self.flat)
                self.unpack()
            case "lists":
                store.push(keys, gradients)
                store.pull(keys, out=outs)
            case "pushes-first":
                for index, key in enumerate(keys):
                    store.push(key, gradients[index], priority=-index)
                for index, key in enumerate(keys):
                    store.pull(key, out=outs[index], priority=-index)
            case "alternating":
                for index, key in enumerate(keys):
                    store.push(key, gradients[index], priority=-index)
                    store.pull(key, out=outs[index], priority=-index)
            case "pull-async":
                handles = []
                for index, key in enumerate(keys):
                    store.push(key, gradients[index], priority=-index)
                    handles.append(store.pull_async(key, out=outs[index], priority=-index))
                for handle in handles:
                    handle.wait()
            case "async":
                handles = []
                for index, key in enumerate(keys):
                    handles.append(store.pushpull_async(key, gradients[index], out=outs[index], priority=-index))
                for handle in handles:
                    handle.wait()
            case _:
                raise ValueError(f"unknown form of calls: {self.calls!r}")

    def pack(self, gradients: list[Any]) -> None:
        if self.library == "torch":
            self.concatenate([gradient.flatten() for gradient in gradients], out=self.flat)
        else:
            np.concatenate(gradients, axis=None, out=self.flat)

    def unpack(self) -> None:
        if self.library == "torch":
            for out, view in zip(self.outs, self.views, strict=True):
                out.copy_(view)
        else:
            for out, view in zip(self.outs, self.views, strict=True):
                out[...] = view

    def result(self) -> Any:
        """Return the elements of all outputs, as one NumPy array."""
        return np.concatenate([out.asnumpy() if self.library == "mxnet" else out for out in self.outs], axis=None)


def work(job: Job, loads: dict[str, Shapes], folder: Path) -> None:
    """Run the job's cases, check their results, and write this rank's measurements into `folder`."""
    with connect(job, folder) as connection:
        if CODECS[job.codec]:
            connection.store.set_gradient_compression(CODECS[job.codec])
        connection.barrier()
        servers = find_servers() if connection.store is not None else []
        memory_before = resident_bytes(servers)  # code is loaded, and no key exists
        connection.barrier()

        # Each case has its own keys, and so its own residuals.
        all_arrays = []
        first_key = 0
        for case in job.cases:
            library = "mxnet" if job.system == "mxnet" else case.library
            arrays = Arrays(connection, library, case.calls, loads[case.load], first_key)
            for _ in range(job.warm):
                arrays.timed_round()
            all_arrays.append(arrays)
            first_key += len(arrays.keys)

        times: list[list[float]] = [[] for _ in job.cases]
        cpu_before = cpu_ms(servers)
        for _ in range(job.blocks):
            for case, arrays, taken in zip(job.cases, all_arrays, times, strict=True):
                taken += [arrays.timed_round() for _ in range(case.rounds)]
        connection.barrier()
        report = {
            "rounds_ms": times,
            "server_ms": (cpu_ms(servers) - cpu_before) / sum(map(len, times)),
            "growth": resident_bytes(servers) - memory_before,
            "package": getattr(sys.modules.get("kvstore"), "__file__", None),
        }

        # The driver reports wrong results, because the other processes of MXNet would wait for a worker that raised.
        wrong = []
        for case, arrays in zip(job.cases, all_arrays, strict=True):
            expected = expected_result(job, arrays.size, job.warm + job.blocks * case.rounds)
            if expected is not None and not np.array_equal(arrays.result(), expected):
                wrong.append(str(case))
        (folder / f"{connection.rank}.json").write_text(json.dumps(report | {"wrong": wrong}))
        connection.barrier()


if __name__ == "__main__":
    description = Path(sys.argv[1])
    fields, loads = json.loads(description.read_text())
    job = Job(*fields)
    work(job._replace(cases=tuple(Case(*case) for case in job.cases)), loads, description.parent)
