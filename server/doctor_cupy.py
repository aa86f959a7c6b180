"""The part of `gradkv doctor` that checks CuPy. It runs as the only worker of a job, and writes a `CupyReport`."""

from __future__ import annotations

import importlib
import logging
import shlex
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

import kvstore
from kvstore.compression.conversions import on_host
from kvstore.compression.kernels.choose import kernels_for, prefers_devices
from kvstore.compression.kernels.reference.twobit import packed_size

REPORT = "cupy.json"
"""The file in the working directory to which the worker writes its `CupyReport`."""
SETTINGS = {"fixed": {"type": "2bit", "threshold": "0.5"}, "auto": {"type": "2bit"}, "raw": {"type": "none"}}
"""The compression settings that are checked, by the name that their keys contain."""
SIZES = (1000, 300_001)
"""The numbers of elements of the keys that are checked with each setting."""
ROUNDS = 3
"""The number of `pushpull` calls that are compared for each key."""
MAX_TIMED_ELEMENTS = 1 << 25
"""The maximum number of elements of the array on which the 2-bit kernel is timed."""
MIN_TIMED_SECONDS = 0.01
"""The kernel time in seconds at which the timed array stops growing."""


class CupyReport(msgspec.Struct):
    """The results of the CuPy check, which the worker writes for `gradkv doctor`.

    Attributes:
        version: CuPy's version.
        no_gpu: Why CuPy has no GPU, or "". If it is set, nothing was checked.
        devices: The names of the GPUs that were used.
        differing: For each type of store, the keys whose results differ from NumPy's.
        on_host: Why `dist_sync` did not encode on the GPU, or "".
        kernel: The throughput of the 2-bit kernel, in GB of float32 per second.
        copy: The throughput of a copy within the device, in the same unit.
        no_compiler: Why kernels cannot be compiled, or "". If it is set, nothing was checked.
        install: The `pip` command that provides a compiler.
    """

    version: str = ""
    no_gpu: str = ""
    devices: list[str] = []
    differing: dict[str, list[str]] = {}
    on_host: str = ""
    kernel: float = 0.0
    copy: float = 0.0
    no_compiler: str = ""
    install: str = ""


class _Warnings(logging.Handler):
    """A logging handler that collects the messages of warnings and errors in `texts`."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.texts: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        """Append the record's message to `texts`."""
        self.texts.append(record.getMessage())


def check(store: kvstore.KVStore) -> CupyReport:
    """Compare the stores' results for CuPy arrays with those for NumPy arrays, and time the 2-bit kernel.

    It checks `store` and a new `device` store, on up to two GPUs. Under ROCm it checks only `store`, and times nothing.
    Without a GPU or a kernel compiler, the report only says why nothing was checked.
    """
    try:
        cupy = importlib.import_module("cupy")
        device_ids = range(min(cupy.cuda.runtime.getDeviceCount(), 2))
        names = [cupy.cuda.runtime.getDeviceProperties(number)["name"].decode() for number in device_ids]
    except Exception as error:  # A missing driver or library raises many kinds of errors.
        return CupyReport(no_gpu=f"{type(error).__name__}: {error}".strip().partition("\n")[0])
    if not names:
        return CupyReport(no_gpu="it finds no device")
    if not cupy.cuda.runtime.is_hip and (problem := _why_no_compiler(cupy, device_ids)):
        # CUDA's runtime version is 1000 times the major version plus 10 times the minor version.
        install = _pip_command(cupy.__version__, cupy.cuda.runtime.runtimeGetVersion() // 1000)
        return CupyReport(cupy.__version__, devices=names, no_compiler=problem, install=install)

    def put(values: Any, position: int) -> Any:
        """Copy `values` to a GPU as a CuPy array. Successive positions take turns on the available GPUs."""
        with cupy.cuda.Device(position % len(names)):
            return cupy.asarray(values)

    # Collect the stores' warnings, which say whether compression fell back to the host.
    report = CupyReport(cupy.__version__, devices=names)
    warnings = _Warnings()
    logging.getLogger("kvstore").addHandler(warnings)

    # Under ROCm, only a store that compresses on the host works.
    for kv in [store] if cupy.cuda.runtime.is_hip else [kvstore.create("device"), store]:
        per_key = {f"*/{name}/*": setting for name, setting in SETTINGS.items()}
        kv.set_gradient_compression(SETTINGS["fixed"], per_key=per_key)
        expected = _rounds(kv, "numpy", lambda values, _: values)
        actual = _rounds(kv, "cupy", put)
        report.differing[kv.type] = [name for name in expected if actual[name] != expected[name]]

    report.on_host = next((text for text in warnings.texts if "on the GPU" in text), "")
    if not prefers_devices():
        report.on_host = "KVSTORE_KERNELS asks for the host's kernels. Unset it"
    if not cupy.cuda.runtime.is_hip:
        report.kernel, report.copy = _throughputs(cupy)
    return report


def _why_no_compiler(cupy: Any, devices: range) -> str:
    """Return why gradkv's kernels or CuPy's own cannot be compiled, or ''. Only CuPy's need CUDA's headers.

    It tries gradkv's kernels on each of `devices`, and then a small CuPy operation. An exception is returned as text.
    """
    from kvstore.compression.kernels.cuda.device import why_no_kernels

    try:
        if problem := max(map(why_no_kernels, devices)):
            return problem
        cupy.ones(1, np.float16)
    except Exception as error:  # Each release of CuPy has its own error for missing headers.
        return f"{type(error).__name__}: {error}".strip()
    return ""


def _pip_command(cupy_version: str, cuda_major: int) -> str:
    """Return the command that installs NVRTC and CUDA's headers, as the extras `cuda12` and `cuda13` do.

    For a CuPy older than 14, the command also upgrades CuPy.
    """
    # Before CUDA 13, the major version is a part of the packages' names.
    suffix = f"-cu{cuda_major}" if cuda_major < 13 else f"=={cuda_major}.*"
    packages = [f"nvidia-cuda-nvrtc{suffix}", f"nvidia-cuda-runtime{suffix}"]
    if int(cupy_version.partition(".")[0]) < 14:  # Earlier releases do not look for NVRTC among pip's packages.
        packages.append(f"cupy-cuda{cuda_major}x>=14")
    return shlex.join(["pip", "install", *packages])


def _rounds(kv: kvstore.KVStore, library: str, put: Callable[[Any, int], Any]) -> dict[str, bytes]:
    """Run `ROUNDS` rounds of `pushpull` on `kv`, and return the bytes of all pulled values by setting and size.

    There is one key for each setting and size, and each round pushes two seeded random arrays to it.

    Args:
        kv: The store, whose compression has been set.
        library: The prefix of the keys, which separates one call's keys from another's.
        put: Converts a NumPy array to the library under test, given its position (0 or 1) in the pushed pair.
    """
    sizes = {f"{name}/{size}": size for name in SETTINGS for size in SIZES}
    keys = [f"{library}/{name}" for name in sizes]
    random = np.random.default_rng(0)
    pulled = dict.fromkeys(sizes, b"")

    # Each key has two output arrays, one for each position in the pushed pair.
    outs = [[put(np.zeros(size, np.float32), position) for position in range(2)] for size in sizes.values()]
    kv.init(keys, [key_outs[0] for key_outs in outs])

    for _ in range(ROUNDS):
        values = [random.standard_normal((2, size), np.float32) for size in sizes.values()]
        kv.pushpull(keys, [[put(pair[position], position) for position in range(2)] for pair in values], out=outs)
        for name, key_outs in zip(sizes, outs, strict=True):
            pulled[name] += b"".join(on_host(out).tobytes() for out in key_outs)
    return pulled


def _throughputs(cupy: Any) -> tuple[float, float]:
    """Return the throughputs of the 2-bit kernel and of a copy within the device, in GB of float32 per second.

    The array grows until the kernel takes `MIN_TIMED_SECONDS`, or until it has `MAX_TIMED_ELEMENTS` elements.
    """

    def seconds(call: Callable[..., object], *arguments: Any) -> float:
        """Return the shortest of three timings of `call(*arguments)`, each of which waits for the device to finish."""
        times = []
        for _ in range(3):
            cupy.cuda.Device().synchronize()
            started = time.perf_counter()
            call(*arguments)
            cupy.cuda.Device().synchronize()
            times.append(time.perf_counter() - started)
        return min(times)

    # Start at 1/64 of the maximum, which three steps of a factor of 4 reach exactly.
    size = MAX_TIMED_ELEMENTS >> 6
    while True:
        gradient = cupy.asarray(np.random.default_rng(0).standard_normal(size, np.float32))
        residual = cupy.zeros(size, np.float32)
        codes = cupy.empty(packed_size(size), np.uint8)
        kernel_time = seconds(kernels_for("twobit", gradient).quantise2, gradient, residual, 0.5, 0.5, codes)
        if kernel_time >= MIN_TIMED_SECONDS or size == MAX_TIMED_ELEMENTS:
            copy_time = seconds(residual.data.copy_from_device_async, gradient.data, gradient.nbytes)
            return gradient.nbytes / kernel_time / 1e9, gradient.nbytes / copy_time / 1e9
        size *= 4


if __name__ == "__main__":
    with kvstore.create("dist_sync") as worker:
        Path(REPORT).write_bytes(msgspec.json.encode(check(worker)))
