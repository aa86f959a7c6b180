"""`gradkv doctor`: runs a tiny fine-tuning job on this machine, and judges it.

With a GPU it runs the job twice, with rounds on the device and on the host. Both train on the GPU, so their adapters
differ only if the rounds do. Where CuPy is installed, another job checks the stores with its arrays (`doctor_cupy`).
On a GPU that passed, one more process times the default codec for `gradkv plan` (`doctor_codec`).
PyTorch and CuPy are imported only by the workers, so a crash of the driver still leaves a report.
"""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from enum import IntEnum
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path

import msgspec
import numpy as np
from safetensors import SafetensorError
from safetensors.numpy import load_file

from kvstore import __version__
from kvstore.compression.kernels.choose import SETTING as KERNELS
from kvstore.config import STATE_DIR
from kvstore.errors import KVStoreError
from kvstore.server import doctor_codec, doctor_cupy
from kvstore.server.doctor_codec import CodecRates
from kvstore.server.doctor_cupy import CupyReport
from kvstore.server.export import export
from kvstore.server.launch.processes.gpus import CUDA, Gpus, find_gpus
from kvstore.values.dtypes import NDArray

NEEDED = ("torch", "transformers", "accelerate", "peft")
"""The packages without which the fine-tuning job is not run."""
WORKER = (sys.executable, "-m", "kvstore.bindings.huggingface.doctor_worker")
CUPY_WORKER = (sys.executable, "-m", doctor_cupy.__name__)
CODEC_TIMER = (sys.executable, "-m", doctor_codec.__name__, "cuda")
TOLERANCE = 0.01
"""The maximum distance between the adapters of the GPU's and the host's rounds, relative to what was learned.

It is not zero because a GPU adds in a different order, which in rare cases changes an encoded value.
"""
_LISTED = (*NEEDED, "trl", "unsloth", "bitsandbytes", "numpy", "numba", "pyzmq")
"""The packages whose versions the report lists."""
_PARTS = ("round", "send", "wait", "apply", "checkpoint", "check_device")
"""The timed parts of a round, which are the columns of the report's table."""
_KEPT = (KERNELS, "KVSTORE_THREADS")
"""The `KVSTORE_` variables that are passed on to the test jobs and shown in the report."""
_FOREIGN_VARIABLE_PREFIXES = (
    "KVSTORE_",
    "DMLC_",
    "ACCELERATE_",
    "TORCHELASTIC_",
    "MASTER_",
    "RANK",
    "WORLD_SIZE",
    "LOCAL_RANK",
    "LOCAL_WORLD_SIZE",
    "SLURM_",
    "OMPI_",
    "PMI_",
)
"""Prefixes of the environment variables that belong to a surrounding job, and are hidden from the test jobs."""
_NO_COMPILER = (
    "WARNING: there is no C compiler. Triton needs one, so `trl sft`, Unsloth and torch.compile will fail on this GPU: "
    "install gcc and libc6-dev, or point CC to a compiler"
)
_LAST_LINES = 40
"""The number of lines of a failed job's output that the report shows."""
_STOP_SECONDS = 30
"""The time that a test job's launcher gets after SIGTERM, before it is killed."""


class Verdict(IntEnum):
    """The outcome of `gradkv doctor`, whose value is the exit code. Code 2 is reserved for usage errors."""

    PASSED = 0
    FAILED = 1
    INCOMPLETE = 3


class DoctorWorkerResult(msgspec.Struct):
    """The results that one worker of the test job writes to `worker-*.json`.

    Attributes:
        device: A description of the device on which the worker trained.
        has_gpu: Whether PyTorch could use a GPU.
        losses: The loss before and after training.
        milliseconds: The time per round of each part in `_PARTS`.
        fault: The warning with which rounds moved from the GPU to the host after a fault, or "".
        no_room: The warning with which they moved for lack of GPU memory, or "".
    """

    device: str
    has_gpu: bool
    losses: tuple[float, float] = (0.0, 0.0)
    milliseconds: dict[str, float] = {}
    fault: str = ""
    no_room: str = ""

    @property
    def used_device(self) -> bool:
        """Whether the worker's rounds ran on the GPU, as shown by a recorded time for `check_device`."""
        return "check_device" in self.milliseconds


@dataclass
class DoctorJobResult:
    """The outcome of one test job.

    Attributes:
        workers: The workers' reports, by rank.
        adapters: The tensors of each worker's adapter, followed by the adapter exported from the checkpoint directory.
        error: Why the job failed, or "".
        output: The job's stdout and stderr.
    """

    workers: list[DoctorWorkerResult] = field(default_factory=list)
    adapters: list[dict[str, NDArray]] = field(default_factory=list)
    error: str = ""
    output: str = ""


def diagnose(timeout: float, progress: Callable[[str], None]) -> tuple[Verdict, str]:
    """Run all checks of `gradkv doctor` that this machine allows, and return the verdict and a Markdown report.

    Args:
        timeout: The seconds after which a test job counts as failed.
        progress: Called with a sentence for the user before each job starts.
    """
    began = time.monotonic()
    versions = _versions()
    gpus = find_gpus(os.environ)
    jobs: list[DoctorJobResult] = []
    codec_lines: list[str] = []

    # Run the fine-tuning job. If its rounds ran on the GPU, repeat it with rounds on the host, for comparison.
    if missing := [name for name in NEEDED if name not in versions]:
        verdict = Verdict.INCOMPLETE
        reason = f"nothing was run, because packages are missing: pip install {' '.join(missing)}"
    else:
        environment = job_environment(os.environ, gpus)
        progress("Two workers train a tiny adapter. The first run also compiles kernels, which takes longer.")
        jobs.append(run_job(environment, timeout, cpu_offload=False))
        if not _failure(jobs[0]) and all(worker.used_device for worker in jobs[0].workers):
            progress("They train it again, synchronizing on the CPU instead of the GPU.")
            jobs.append(run_job(environment, timeout, cpu_offload=True))
        verdict, reason = judge(jobs, len(gpus.ids), os.environ.get(KERNELS, ""))
        if verdict is Verdict.PASSED and jobs[0].workers[0].used_device:
            progress("One process times the default codec on the GPU.")
            codec_lines = ["", *time_codec(environment, timeout)]

    # The CuPy check does not depend on the packages that fine-tuning needs.
    cupy_lines: list[str] = []
    if find_spec("cupy") is not None:
        progress("One worker compares the stores' results for CuPy and NumPy arrays.")
        job, report = run_cupy_job(_own_variables(os.environ), timeout)
        cupy_lines = _cupy_results(job, report)
        verdict, reason = with_cupy(verdict, reason, judge_cupy(job, report, len(gpus.ids)), "torch" in versions)

    # The report is a code block, so that it keeps its layout as Markdown.
    lines = [
        f"gradkv {__version__}, Python {platform.python_version()}, {platform.platform()}",
        ", ".join(f"{name} {version}" for name, version in versions.items()),
        *(f"{name}={os.environ[name]}" for name in _KEPT if name in os.environ),
        f"CPUs: {os.cpu_count()}, GPUs listed by the system: {len(gpus.ids)}",
        *_results(jobs),
        *codec_lines,
        *cupy_lines,
        "",
        f"{verdict.name} after {time.monotonic() - began:.0f} s: {reason}",
    ]
    return verdict, "\n".join(["```text", *lines, "```"])


def judge(jobs: Sequence[DoctorJobResult], visible_gpus: int, kernels: str) -> tuple[Verdict, str]:
    """Return the verdict on the fine-tuning jobs, with its reason.

    The check fails if a job failed, or if the GPU's and the host's rounds gave adapters that differ by more than
    `TOLERANCE`. It is incomplete if there is a GPU, but the rounds did not run on it.

    Args:
        jobs: A job with the default settings, and a second one with `cpu_offload` if the first ran its rounds on a GPU.
        visible_gpus: The number of GPUs that the system lists.
        kernels: The value of `KVSTORE_KERNELS`.
    """
    for job in jobs:
        if failure := _failure(job):
            return Verdict.FAILED, failure

    # There is a second job only if the first ran its rounds on the GPU.
    workers = jobs[0].workers
    if len(jobs) == 2:
        difference = _difference(jobs[0].adapters[0], jobs[1].adapters[0])
        result = f"adapters that differ by {100 * difference:.3g}%" if difference else "identical adapters"
        text = f"rounds on the GPU and on the host give {result}"
        if difference <= TOLERANCE:
            return Verdict.PASSED, text
        return Verdict.FAILED, f"{text}. Please report this, and train with --local-steps-option cpu_offload=true"

    # The rounds ran only on the host. That is expected without a GPU; otherwise name the cause.
    if not any(worker.has_gpu for worker in workers):
        if not visible_gpus:
            return Verdict.PASSED, "local steps work on the CPU. There is no CUDA or ROCm GPU to test"
        cause = "PyTorch cannot use it. Install a build of PyTorch that suits the GPU's driver"
    elif kernels.strip().lower() not in ("", "auto"):
        cause = f"{KERNELS}={kernels} keeps rounds on the host. Unset it"
    else:
        # `max` picks a warning that is not empty, if a worker has one.
        cause = max(worker.no_room for worker in workers) or "the cause is unknown. Please report this"
    return Verdict.INCOMPLETE, f"the job works, but its rounds did not run on the GPU: {cause}"


def judge_cupy(job: DoctorJobResult, report: CupyReport, visible_gpus: int) -> tuple[Verdict, str] | None:
    """Return the verdict on the CuPy job with its reason, or None if the machine has no GPU to check.

    The check fails if the job failed or a store's results differ from NumPy's. It is incomplete if CuPy cannot use the
    GPU or compile kernels, or if `dist_sync` compressed on the host.
    """
    if job.error:
        return Verdict.FAILED, f"with CuPy, {job.error}"
    if report.no_gpu:
        return (Verdict.INCOMPLETE, f"CuPy cannot use the GPU: {report.no_gpu}") if visible_gpus else None
    if report.no_compiler:
        text = "CuPy cannot compile kernels, for the reason above. If NVRTC or CUDA's headers are missing"
        return Verdict.INCOMPLETE, f"{text}, run `{report.install}`"

    for store, keys in report.differing.items():
        if keys:
            text = (
                f"{store!r} gives different results with CuPy than with NumPy, for {', '.join(keys)}. "
                "Please report this"
            )
            return Verdict.FAILED, text
    if report.on_host:
        return Verdict.INCOMPLETE, f"CuPy's results are right, but 'dist_sync' compressed on the host: {report.on_host}"
    return Verdict.PASSED, "the stores give NumPy's results with CuPy"


def with_cupy(verdict: Verdict, reason: str, cupy: tuple[Verdict, str] | None, has_torch: bool) -> tuple[Verdict, str]:
    """Combine the fine-tuning verdict with the CuPy verdict, and return the worse one with both reasons.

    Without PyTorch only the CuPy verdict counts, because such users need no fine-tuning job. If `cupy` is None, only
    the fine-tuning verdict counts.
    """
    if cupy is None:
        return verdict, reason
    if not has_torch:
        return cupy[0], f"{cupy[1]}. Fine-tuning was not checked, because PyTorch is not installed"

    # The verdicts' values are exit codes, which are not in the order of severity.
    worse = min(verdict, cupy[0], key=(Verdict.FAILED, Verdict.INCOMPLETE, Verdict.PASSED).index)
    return worse, f"{reason}; {cupy[1]}"


def _failure(job: DoctorJobResult) -> str:
    """Return why a fine-tuning job counts as failed, or "" if it passed.

    To pass, each worker must have run rounds without a fault and lowered its loss by more than 10%. Both workers and
    the checkpoint directory must also hold the same adapter.
    """
    if job.error:
        return job.error

    for rank, worker in enumerate(job.workers):
        before, after = worker.losses
        if worker.fault:
            return worker.fault
        if "round" not in worker.milliseconds:
            return f"worker {rank} trained without rounds"

        # The negated comparison also catches a loss of NaN.
        if not after < 0.9 * before:
            return f"worker {rank} did not learn: its loss went from {before:.2f} to {after:.2f}"

    for owner, adapter in zip(("worker 1", "the checkpoint directory"), job.adapters[1:], strict=True):
        if _difference(adapter, job.adapters[0]):
            return f"{owner} has a different adapter than worker 0"
    return ""


def _difference(adapter: Mapping[str, NDArray], reference: Mapping[str, NDArray]) -> float:
    """Return the L2 distance between two LoRA adapters, divided by the norm of `reference`'s B matrices.

    The B matrices start at zero, so they hold only what was learned. The result is infinite if the tensor names differ.
    """
    if adapter.keys() != reference.keys():
        return np.inf
    distance = np.linalg.norm([np.linalg.norm(adapter[name] - array) for name, array in reference.items()])
    learned = np.linalg.norm([np.linalg.norm(array) for name, array in reference.items() if "lora_B" in name])
    return float(distance / learned)


def job_environment(environment: Mapping[str, str], gpus: Gpus) -> dict[str, str]:
    """Return the environment of the fine-tuning job, in which both workers see only the first GPU.

    It omits the variables of any job that this shell belongs to, such as its secret. It also turns off downloads from
    the Hugging Face Hub, and makes cuBLAS deterministic.
    """
    inherited = _own_variables(environment)
    first_gpu = replace(gpus, per_worker=1).of_worker(0) if gpus.ids else {}
    return {CUDA: "0", **inherited, **first_gpu, "HF_HUB_OFFLINE": "1", "CUBLAS_WORKSPACE_CONFIG": ":4096:8"}


def _own_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return `environment` without the variables of a surrounding job or launcher, except for those in `_KEPT`."""
    return {
        name: value
        for name, value in environment.items()
        if name in _KEPT or not name.startswith(_FOREIGN_VARIABLE_PREFIXES)
    }


def run_cupy_job(environment: Mapping[str, str], timeout: float) -> tuple[DoctorJobResult, CupyReport]:
    """Launch `doctor_cupy` as one worker with two servers in a temporary directory, and return its results.

    If the worker's report cannot be read, the `CupyReport` is empty and the `DoctorJobResult` has an error.
    """
    command = [
        sys.executable,
        "-m",
        "kvstore.server",
        "launch",
        "-n",
        "1",
        "-s",
        "2",
        "--dashboard",
        "off",
        "--grace",
        "5",
        "--",
        *CUPY_WORKER,
    ]

    with _finished_job(command, environment, timeout) as (job, folder):
        try:
            return job, msgspec.json.decode((folder / doctor_cupy.REPORT).read_bytes(), type=CupyReport)
        except (OSError, msgspec.DecodeError) as error:
            job.error = job.error or f"the job's results cannot be read: {error}"
            return job, CupyReport()


def time_codec(environment: Mapping[str, str], timeout: float) -> list[str]:
    """Time the default codec on the GPU, and return the report's lines. A failure does not change the verdict.

    The timing runs in a subprocess, in a temporary directory. If it fails, the lines have the error and the end of its
    output.
    """
    with _finished_job(CODEC_TIMER, environment, timeout) as (job, folder):
        if job.error:
            return [f"The codec auto was not timed: {job.error}", *job.output.splitlines()[-_LAST_LINES:]]
        return msgspec.json.decode((folder / doctor_codec.REPORT).read_bytes(), type=CodecRates).describe()


def run_job(environment: Mapping[str, str], timeout: float, cpu_offload: bool) -> DoctorJobResult:
    """Launch the tiny fine-tuning job with two workers in a temporary directory, and collect its results.

    The results are the workers' reports and adapters, and the adapter that `export` gives. A failure is stored in
    `DoctorJobResult.error`. The round length and the delay are fixed, so that the job is reproducible bit for bit. With
    `cpu_offload`, the rounds run on the host.
    """
    settings = ("sync_every=4", "delay=1", f"cpu_offload={str(cpu_offload).lower()}")
    command = [
        sys.executable,
        "-m",
        "kvstore.server",
        "launch",
        "--local-steps",
        "-n",
        "2",
        "--dashboard",
        "off",
        "--grace",
        "5",
        "--checkpoint-dir",
        "saved",
        "--checkpoint-every",
        "2",
        *(f"--local-steps-option={setting}" for setting in settings),
        "--",
        *WORKER,
    ]

    with _finished_job(command, environment, timeout) as (job, folder):
        # Read the workers' reports even after a failure. The adapters are needed only if the job succeeded.
        try:
            for path in sorted(folder.glob("worker-*.json")):
                job.workers.append(msgspec.json.decode(path.read_bytes(), type=DoctorWorkerResult))
            if not job.error:
                export(folder / "saved", folder / "exported")
                directories = ("adapter-0", "adapter-1", "exported")
                job.adapters = [
                    load_file(folder / directory / "adapter_model.safetensors") for directory in directories
                ]
        except (OSError, KVStoreError, SafetensorError, msgspec.DecodeError) as error:
            job.error = job.error or f"the job's results cannot be read: {error}"
    return job


@contextmanager
def _finished_job(
    command: Sequence[str], environment: Mapping[str, str], timeout: float
) -> Iterator[tuple[DoctorJobResult, Path]]:
    """Run `command` in a temporary directory, and yield its error and output together with that directory."""
    with tempfile.TemporaryDirectory(prefix="gradkv-doctor-", ignore_cleanup_errors=True) as name:
        folder = Path(name)
        job = DoctorJobResult(error=_run(command, {**environment, STATE_DIR: str(folder / "state")}, folder, timeout))
        job.output = (folder / "output").read_text(errors="replace")
        yield job, folder


def _run(command: Sequence[str], environment: Mapping[str, str], folder: Path, timeout: float) -> str:
    """Run `command` in `folder` for up to `timeout` seconds, and return why it failed, or "" if it succeeded.

    Its stdout and stderr go to the file `output` in `folder`. The process is stopped before this returns.
    """
    with (folder / "output").open("wb") as output:
        launcher = subprocess.Popen(
            command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
        )

    try:
        code = launcher.wait(timeout)
    except subprocess.TimeoutExpired:
        return f"the job did not end within {timeout:g} s. On a slow or busy machine, raise --timeout"
    finally:
        launcher.terminate()  # On SIGTERM, the launcher stops the processes that it has started.
        with suppress(subprocess.TimeoutExpired):
            launcher.wait(_STOP_SECONDS)
        launcher.kill()
    return f"the job exited with code {code}" if code else ""


def _versions() -> dict[str, str]:
    """Return the version of each package in `_LISTED` that is installed, by name."""
    versions = {}
    for name in _LISTED:
        with suppress(metadata.PackageNotFoundError):
            versions[name] = metadata.version(name)
    return versions


def _has_c_compiler() -> bool:
    """Return whether there is a C compiler where Triton looks for one: `$CC` if it is set, else gcc or clang."""
    return any(map(shutil.which, [os.environ["CC"]] if "CC" in os.environ else ["gcc", "clang"]))


def _results(jobs: Sequence[DoctorJobResult]) -> list[str]:
    """Return the report's lines about the fine-tuning jobs: the devices, and each worker's times and losses.

    They end with a warning if a machine with a GPU has no C compiler, and with the last job's output if that job
    failed.
    """
    lines = sorted({f"Device: {worker.device}" for job in jobs for worker in job.workers})

    # The table has a row for each worker of each job. A column is as wide as its heading and four spaces.
    timed = [(rank, worker) for job in jobs for rank, worker in enumerate(job.workers) if worker.milliseconds]
    if timed:
        lines += ["", f"{'ms per round':14}{''.join(f'    {part}' for part in _PARTS)}    loss"]
    for rank, worker in timed:
        name = f"worker {rank}, {'GPU' if worker.used_device else 'host'}"
        times = "".join(f"{worker.milliseconds.get(part, 0):{len(part) + 4}.1f}" for part in _PARTS)
        lines.append(f"{name:14}{times}    {worker.losses[0]:.2f} to {worker.losses[1]:.2f}")
    if timed:
        lines.append("A round is one synchronization of the workers, computed on the GPU or on the host's CPU.")
        lines.append("The columns after round are its stages. loss is the loss before and after training.")

    # A missing compiler is only a warning, since the plain Trainer needs none.
    if any(worker.has_gpu for job in jobs for worker in job.workers) and not _has_c_compiler():
        lines += ["", _NO_COMPILER]

    if jobs and jobs[-1].error:
        lines += ["", "The end of the job's output:", *jobs[-1].output.splitlines()[-_LAST_LINES:]]
    return lines


def _cupy_results(job: DoctorJobResult, report: CupyReport) -> list[str]:
    """Return the report's lines about the CuPy job: its devices, each store's result and the kernel's speed.

    If the job failed, return the end of its output instead. If CuPy has no GPU, return the reason.
    """
    if job.error:
        return ["", "The end of the CuPy job's output:", *job.output.splitlines()[-_LAST_LINES:]]
    if report.no_gpu:
        return ["", f"CuPy was not checked, because it has no GPU: {report.no_gpu}"]

    lines = ["", f"CuPy {report.version} on {', '.join(report.devices)}"]
    lines += report.no_compiler.splitlines()[:_LAST_LINES]
    lines += [f"{store}: {'DIFFERS from' if keys else 'equals'} NumPy" for store, keys in report.differing.items()]
    if report.kernel:
        lines.append(
            f"2-bit kernel: {report.kernel:.3g} GB/s of gradients; a copy on the device: {report.copy:.3g} GB/s"
        )
    return lines
