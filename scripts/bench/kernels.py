"""Times the compression kernels against np.copyto of the same array, on one thread.

    python scripts/bench/kernels.py --elements 24999936 --rounds 9
    python scripts/bench/kernels.py --device cuda

Each figure is the median of paired rounds (one copy, one kernel) in the thread's own CPU time, so a busy machine
disturbs the ratio little. `bar` is the target on x86 with AVX2, and `aim` what the kernel's shape allows.
With `--device`, whole codecs are timed against a copy on that GPU, by the wall clock.
"""

from __future__ import annotations

import importlib
import statistics
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Literal, NamedTuple

import click
import numpy as np
from numpy.typing import NDArray
from rich.console import Console
from rich.table import Table

from kvstore.compression.codec import CHUNK_ELEMENTS, Context
from kvstore.compression.codecs.randomk import strata
from kvstore.compression.codecs.sparse import scatter_add
from kvstore.compression.codecs.twobit import TwoBitParams
from kvstore.compression.encoder import KeyEncoder
from kvstore.compression.kernels import choose as kernels
from kvstore.compression.kernels.codings import Coding
from kvstore.compression.kernels.codings import decode as decode_levels
from kvstore.compression.kernels.codings import encode as encode_levels
from kvstore.compression.kernels.reference.dense import E4M3, FP16, blocks_of
from kvstore.compression.kernels.reference.eden import padded_size
from kvstore.compression.kernels.reference.twobit import packed_size
from kvstore.compression.registry import parse_params

THRESHOLD = 0.5
WORKERS = 8
ON_DEVICES = ("auto", "eden", "2bit")
ROW = 1024  # on a device the gradient is a matrix with rows of this length


class Case(NamedTuple):
    """One row: what runs, the ratio it must reach, the ratio it aims at."""

    name: str
    run: Callable[[], object]
    bar: float
    aim: float


def cases(folder: str, gradient: NDArray[np.float32]) -> list[Case]:
    twobit, dense = kernels.load(folder, "twobit"), kernels.load(folder, "dense")
    n = gradient.size
    residual, out = np.zeros(n, np.float32), np.zeros(n, np.float32)
    packed = [np.zeros(packed_size(n), np.uint8) for _ in range(WORKERS)]
    for data in packed:
        twobit.quantise2(gradient, residual, THRESHOLD, THRESHOLD, data)

    def quantise() -> None:
        twobit.quantise2(gradient, residual, THRESHOLD, THRESHOLD, packed[0])

    def push_side(threshold: float | Literal["auto"]) -> Callable[[], object]:
        encoder, params = KeyEncoder("w", n, gradient.dtype), TwoBitParams(threshold=threshold)
        return lambda: [None for _ in encoder.encode(encoder.prepare(gradient, params))]

    return [
        Case("finite check", lambda: dense.max_abs(gradient), 0.7, 0.42),
        Case("quantise + residual", quantise, 1.4, 1.0),
        Case("push side: check + encode, chunked", push_side(THRESHOLD), 1.8, 1.4),
        Case("push side with threshold auto", push_side("auto"), 1.8, 1.4),
        Case("decode", lambda: twobit.decode2(packed[:1], THRESHOLD, out, False), 0.7, 0.55),
        Case("decode-add", lambda: twobit.decode2(packed[:1], THRESHOLD, out, True), 0.7, 0.55),
        Case(f"{WORKERS}-way decode-add", lambda: twobit.decode2(packed, THRESHOLD, out, True), 2.0, 1.4),
    ]


def qsgd_cases(gradient: NDArray[np.float32]) -> list[Case]:
    """QSGD with Philox and buckets of 512; codes chunk after chunk, as in a push, over levels made before."""
    ops = kernels.kernels_for("qsgd", gradient)
    n, d, out = gradient.size, 512, np.zeros_like(gradient)
    spans = [slice(start, min(start + CHUNK_ELEMENTS, n)) for start in range(0, n, CHUNK_ELEMENTS)]
    copy_ns = _copy_ns(gradient, out)

    def each(call: Callable[[int, slice], object]) -> Callable[[], object]:
        def run() -> None:
            for number, span in enumerate(spans):
                call(number, span)

        return run

    found = []
    for bits, bar, aim in ((4, 2.5, 1.4), (8, 2.4, 1.3)):
        s = (1 << (bits - 1)) - 1
        norms, all_levels = ops.quantise(gradient, d, s, False, 1, 0)
        data = encode_levels(Coding.FIXED, all_levels, s)[1]

        def quantise(number: int, span: slice, s: int = s) -> None:
            encode_levels(Coding.FIXED, ops.quantise(gradient[span], d, s, False, 1, number)[1], s)

        found.append(Case(f"qsgd {bits} bit", each(quantise), bar, aim))
        decode = partial(ops.decode_fixed, data, norms, d, bits, out, False)
        found.append(Case(f"qsgd {bits} bit decode", decode, 0.75, 0.6))
    levels = [ops.quantise(gradient[span], d, 23, True, 1, number)[1] for number, span in enumerate(spans)]
    bars = {Coding.HUFFMAN: (3.0, 4.0), Coding.ELIAS_DENSE_NZ: (5 / copy_ns, 10 / copy_ns)}
    for coding in (Coding.HUFFMAN, Coding.ELIAS_DENSE, Coding.ELIAS_DENSE_NZ, Coding.ELIAS_SPARSE):
        streams = [encode_levels(coding, chunk, 23)[1:] for chunk in levels]
        write, read = bars.get(coding, bars[Coding.ELIAS_DENSE_NZ])

        def encode(number: int, span: slice, coding: Coding = coding) -> None:
            encode_levels(coding, levels[number], 23)

        def read_back(number: int, span: slice, coding: Coding = coding, streams: list[Any] = streams) -> None:
            data, bits = streams[number]
            decode_levels(coding, data, bits, levels[number].size, 23)

        found.append(Case(f"{coding} encode, s = 23", each(encode), write, 2.2))
        found.append(Case(f"{coding} decode, s = 23", each(read_back), read, 2.2))
    return found


def _copy_ns(source: NDArray[np.float32], copy: NDArray[np.float32]) -> float:
    """Nanoseconds per element of np.copyto: turns bars in time into ratios."""
    seconds = []
    for _ in range(7):
        start = time.thread_time()
        np.copyto(copy, source)
        seconds.append(time.thread_time() - start)
    return 1e9 * statistics.median(seconds) / source.size


def sign_cases(folder: str, gradient: NDArray[np.float32]) -> list[Case]:
    n = gradient.size
    dense: Any = kernels.load(folder, "dense")
    residual, out, unit_scale = np.zeros(n, np.float32), np.zeros(n, np.float32), np.ones(1, np.float32)
    means, bits = np.empty(2 * blocks_of(n, 1024), np.float32), np.empty(blocks_of(n, 8), np.uint8)
    halves, scales, bytes_ = np.empty(n, np.uint16), np.empty(blocks_of(n, 256), np.float32), np.empty(n, np.uint8)

    def fp8() -> None:
        dense.block_scales(gradient, 256, E4M3.largest, scales)
        dense.encode_floats(gradient, scales, 256, E4M3, bytes_)

    def int8() -> None:
        dense.block_scales(gradient, 256, 127, scales)
        dense.encode_ints(gradient, scales, 256, bytes_.view(np.int8))

    return [
        Case("1bit + residual", lambda: dense.encode_signs(gradient, residual, 1024, 2, means, bits), 1.3, 1.0),
        Case("1bit decode-add", lambda: dense.decode_signs_add(bits, means, 1024, 2, out), 0.8, 0.6),
        Case("fp16", lambda: dense.encode_floats(gradient, unit_scale, n, FP16, halves), 2.5, 1.3),
        Case("fp16 decode-add", lambda: dense.decode_floats_add(halves, unit_scale, n, FP16, out), 1.8, 1.0),
        Case("int8 block 256", int8, 2.5, 1.3),
        Case("int8 decode-add", lambda: dense.decode_ints_add(bytes_.view(np.int8), scales, 256, out), 1.3, 0.7),
        Case("fp8 block 256", fp8, 3.5, 2.0),
    ]


def sparse_cases(folder: str, gradient: NDArray[np.float32]) -> list[Case]:
    """One element in a hundred: the largest, or one of each stratum."""
    sparse: Any = kernels.load(folder, "sparse")
    n, k, out = gradient.size, gradient.size // 100, np.zeros_like(gradient)
    draw = strata.__wrapped__  # without its memory of the latest ones
    indices, values = draw(n, k, 1, 0)[0], gradient[:k]
    return [
        Case("exact top 1 %", lambda: sparse.select_largest(gradient, k), 1.7, 1.25),
        Case("random 1 %: draw, gather", lambda: gradient[draw(n, k, 1, 0)[0]], 0.7, 0.5),
        Case("random 1 %: scatter-add", lambda: scatter_add(values, indices, out), 0.4, 0.27),
    ]


def eden_cases(folder: str, gradient: NDArray[np.float32]) -> list[Case]:
    """Two bits, chunk after chunk as in a push; the bars are 2 GB/s of float32 and, to decode, 3 GB/s."""
    eden: Any = kernels.load(folder, "eden")
    n, bits, block, out = gradient.size, 2, 4096, np.zeros_like(gradient)
    copy_ns, parts = _copy_ns(gradient, out), []
    for number, start in enumerate(range(0, n, CHUNK_ELEMENTS)):
        x = gradient[start : start + CHUNK_ELEMENTS]
        codes = np.empty(padded_size(x.size, block) // 32 * bits, np.uint32)
        parts.append((number, x, np.empty(blocks_of(x.size, block), np.float32), codes, out[start : start + x.size]))

    def encode() -> None:
        for number, x, scales, codes, _ in parts:
            eden.encode(x, 1, number, block, bits, False, scales, codes)

    def decode(add: bool) -> None:
        for number, _, scales, codes, target in parts:
            eden.decode(scales, codes, 1, number, block, bits, add, target)

    encode()
    return [
        Case("eden 2 bit", encode, 2 / copy_ns, 1 / copy_ns),
        Case("eden 2 bit decode", lambda: decode(add=False), 4 / 3 / copy_ns, 0.75 / copy_ns),
        Case("eden 2 bit decode-add", lambda: decode(add=True), 4 / 3 / copy_ns, 0.75 / copy_ns),
    ]


def measure(case: Case, source: NDArray[np.float32], copy: NDArray[np.float32], rounds: int) -> tuple[float, float]:
    """Run copy and kernel in turn; return the kernel's median seconds, and the median ratio to the copy's."""
    seconds, ratios = [], []
    for number in range(rounds + 1):
        start = time.thread_time()
        np.copyto(copy, source)
        middle = time.thread_time()
        case.run()
        end = time.thread_time()
        if number:  # the first pair only warms up
            seconds.append(end - middle)
            ratios.append((end - middle) / (middle - start))
    return statistics.median(seconds), statistics.median(ratios)


Runs = dict[str, Callable[[], object]]


def cupy_runs(gradient: NDArray[np.float32]) -> tuple[Runs, Callable[[], object]]:
    """Return what to time, first the copy, and a function that waits for the device. Payloads go through the host."""
    cupy = importlib.import_module("cupy")
    flat = cupy.asarray(gradient.reshape(-1))
    out = np.zeros_like(flat)

    def encode(encoder: KeyEncoder, name: str) -> list[Any]:
        return list(encoder.encode(encoder.prepare(flat, parse_params({"type": name}))))

    def decode(encoder: KeyEncoder, chunks: list[Any]) -> None:
        for chunk in chunks:
            chunk.add_to(out, encoder)

    runs: Runs = {"copy": partial(np.copyto, out, flat), "copy to the host": flat.get}
    for name in ON_DEVICES:
        encoder = KeyEncoder("w", gradient.size, gradient.dtype, shape=gradient.shape)
        runs[f"{name} encode"] = partial(encode, encoder, name)
        runs[f"{name} decode"] = partial(decode, encoder, encode(encoder, name))
    return runs, cupy.cuda.runtime.deviceSynchronize


def torch_runs(gradient: NDArray[np.float32], device: str) -> tuple[Runs, Callable[[], object]]:
    """As `cupy_runs`, for the kernels of PyTorch operations. Payloads stay on the device."""
    import torch

    from kvstore.compression.batched.batch import Batch

    flat = torch.from_numpy(gradient.reshape(-1)).to(device)
    out, n = torch.zeros_like(flat), gradient.size
    contexts = [
        Context("w", min(CHUNK_ELEMENTS, n - start), chunk, start, shape=gradient.shape)
        for chunk, start in enumerate(range(0, n, CHUNK_ELEMENTS))
    ]
    runs: Runs = {"copy": partial(out.copy_, flat), "copy to the host": flat.cpu}
    for name in ON_DEVICES:
        batch = Batch([(parse_params({"type": name}), ctx) for ctx in contexts], flat.device)
        encode = partial(batch.encode, flat, contexts, torch.zeros_like(flat) if batch.feedback else None)
        data, sizes = encode()
        runs[f"{name} encode"], runs[f"{name} decode"] = encode, partial(batch.decode, data, contexts, out, sizes)
    return runs, getattr(torch, flat.device.type).synchronize


def device_table(device: str, elements: int, rounds: int) -> Table:
    """Time each run `rounds` times, after one that warms up, and compare the medians with that of a copy."""
    gradient = np.random.default_rng(0).standard_normal((max(elements // ROW, 1), ROW), dtype=np.float32)
    runs, wait = cupy_runs(gradient) if device == "cupy" else torch_runs(gradient, device)
    seconds: dict[str, list[float]] = {name: [] for name in runs}
    for _ in range(rounds + 1):
        for name, run in runs.items():
            wait()
            start = time.perf_counter()
            run()
            wait()
            seconds[name].append(time.perf_counter() - start)
    medians = {name: statistics.median(times[1:]) for name, times in seconds.items()}
    table = Table("operation", "ms", "x copy", title=f"{gradient.size:,} floats, {device}")
    for name, median in medians.items():
        table.add_row(name, f"{1e3 * median:.2f}", f"{median / medians['copy']:.1f}")
    return table


@click.command()
@click.option("--elements", default=24_999_936, show_default=True, help="float32 elements of the array")
@click.option("--rounds", default=9, show_default=True, type=click.IntRange(min=7), help="paired rounds per kernel")
@click.option("--kernels", "choice", default="auto", show_default=True, type=click.Choice(kernels.CHOICES))
@click.option("--device", metavar="cupy|cuda|mps|...", help="time codecs on CuPy arrays, or on this device of PyTorch")
def main(elements: int, rounds: int, choice: str, device: str | None) -> None:
    """Print one row per kernel."""
    if device:
        Console().print(device_table(device, elements, rounds))
        return
    folder = kernels.backend_for(choice)
    gradient = np.random.default_rng(0).standard_normal(elements, dtype=np.float32)
    copy: NDArray[Any] = np.zeros_like(gradient)
    rows = [*cases(folder, gradient), *sign_cases(folder, gradient), *sparse_cases(folder, gradient)]
    rows += eden_cases(folder, gradient)
    rows += qsgd_cases(gradient) if folder == "cpu" else []
    table = Table("kernel", "ms", "x copyto", "bar", "aim", title=f"{elements:,} floats, one thread, {folder} kernels")
    for case in rows:
        seconds, ratio = measure(case, gradient, copy, rounds)
        shown = f"[{'green' if ratio <= case.bar else 'red'}]{ratio:.2f}[/]"
        table.add_row(case.name, f"{1e3 * seconds:.2f}", shown, f"{case.bar:.2f}", f"{case.aim:.2f}")
    Console().print(table)


if __name__ == "__main__":
    main()
