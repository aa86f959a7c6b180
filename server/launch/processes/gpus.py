"""Divides the GPUs of this machine among its workers: `--gpus-per-worker` of `launch` and `join`.

Without that option every worker sees all GPUs, as under torchrun, since a program may choose `cuda:{rank}` itself or
use several. `LOCAL_RANK` is never set: Hugging Face's accelerate would take it as the sign of a process group.
Nor are `RANK` and `WORLD_SIZE`, with which many scripts and frameworks would try to start one.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path

from kvstore.errors import ConfigError
from kvstore.server.launch.processes.output import counted

CUDA = "CUDA_VISIBLE_DEVICES"
HIP = "HIP_VISIBLE_DEVICES"
ROCR = "ROCR_VISIBLE_DEVICES"
"""ROCm applies ROCR first. HIP, or else CUDA, then selects among the GPUs that are left, by position."""
AMD_NODES = Path("/sys/class/kfd/kfd/topology/nodes")
WSL_NVIDIA_SMI = Path("/usr/lib/wsl/lib/nvidia-smi")
"""The location of nvidia-smi under WSL2. That folder is not on PATH in an ssh login."""
NVIDIA_SMI_TIMEOUT = 20.0
"""The timeout in seconds for nvidia-smi, which may have to wake the GPUs."""


@dataclass(frozen=True)
class Gpus:
    """The GPUs that a job may use on this machine, and how they are divided among its workers.

    Attributes:
        ids: The GPUs' numbers or UUIDs, as they are written in `variables`.
        variables: The environment variables that limit which GPUs a process sees.
        per_worker: The number of GPUs that each worker gets, or 0 if every worker sees all.
    """

    ids: tuple[str, ...] = ()
    variables: tuple[str, ...] = (CUDA,)
    per_worker: int = 0

    def of_worker(self, local_rank: int) -> dict[str, str]:
        """Return the variables that limit a worker to its GPUs. If there are too few, workers share them in turn.

        Each of `variables` lists `per_worker` consecutive ids, from position `local_rank * per_worker`. The result is
        empty if the GPUs are not divided.
        """
        if not self.per_worker:
            return {}
        first = local_rank * self.per_worker
        worker_ids = (self.ids[index % len(self.ids)] for index in range(first, first + self.per_worker))
        return dict.fromkeys(self.variables, ",".join(worker_ids))

    def of_server(self) -> dict[str, str]:
        """Return the variables that hide all GPUs from a server, or none if the GPUs are not divided."""
        return dict.fromkeys(self.variables, "-1") if self.per_worker else {}

    def remark(self, workers: int) -> str:
        """Return a warning if the `workers` local workers would share GPUs, or '' if they would not.

        They share if they need more GPUs than there are, or if several workers all see several undivided GPUs. In that
        case the warning suggests `--gpus-per-worker 1`.
        """
        gpus = counted(len(self.ids), "GPU")
        if self.per_worker * workers > len(self.ids):
            return f"{workers} workers share {gpus}"
        if not self.per_worker and min(workers, len(self.ids)) > 1:
            return (
                f"every worker sees all {gpus}, so 'cuda' refers to the same device in all of them. Add "
                "--gpus-per-worker 1, unless the program selects its device by kv.local_rank"
            )
        return ""


def find_gpus(environment: Mapping[str, str], per_worker: int = 0) -> Gpus:
    """Return the GPUs that a process with `environment` sees, to be divided into `per_worker` for each worker.

    They are read from a `*_VISIBLE_DEVICES` variable if one is set, and otherwise from nvidia-smi or the ROCm driver.
    Raises `ConfigError` if there are fewer than `per_worker`.
    """
    # If several of the variables are set, read the one that is applied last.
    limit_variable = next((name for name in (HIP, CUDA, ROCR) if name in environment), None)
    if limit_variable is None:
        ids = _nvidia(environment) or _amd()
        origin = f"found by nvidia-smi or the ROCm driver; set {CUDA}=0,1 to list them explicitly"
    else:
        listed = (part.strip() for part in environment[limit_variable].split(","))
        ids = list(takewhile(re.compile(r"\d+|(GPU|MIG)-.+").fullmatch, listed))  # Drivers stop at an invalid entry.

        # A worker's GPUs are chosen by HIP or CUDA, which count positions among the GPUs that ROCR leaves.
        ids = [str(position) for position in range(len(ids))] if limit_variable == ROCR else ids
        origin = f"in {limit_variable}={environment[limit_variable]!r}"

    if per_worker > len(ids):
        raise ConfigError(
            f"--gpus-per-worker is {per_worker}, but this machine has {counted(len(ids), 'GPU')} {origin}"
        )
    variables = (CUDA, HIP) if HIP in environment or ROCR in environment else (CUDA,)
    return Gpus(tuple(ids), variables, per_worker)


def _nvidia(environment: Mapping[str, str]) -> list[str]:
    """Return the numbers of the GPUs that nvidia-smi lists, or the UUIDs of their MIG instances if there are any.

    The list is empty if nvidia-smi is missing or times out.
    """
    program = shutil.which("nvidia-smi", path=environment.get("PATH", os.defpath)) or WSL_NVIDIA_SMI
    try:
        listing = subprocess.run(
            [program, "-L"],
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=NVIDIA_SMI_TIMEOUT,
            check=False,
        ).stdout
    except OSError, subprocess.TimeoutExpired:
        return []
    return re.findall(r"UUID: (MIG-[^)]+)", listing) or re.findall(r"^GPU (\d+):", listing, re.MULTILINE)


def _amd() -> list[str]:
    """Return '0', '1', ... for the AMD GPUs that the driver lists under `AMD_NODES`; empty if there are none.

    Nodes without SIMD units are skipped, because the driver lists CPUs too. So are unreadable nodes, because it denies
    access to other containers' GPUs.
    """
    count = 0
    for properties in AMD_NODES.glob("*/properties"):
        with suppress(OSError):
            # Only a GPU has SIMD units.
            count += bool(re.search(r"^simd_count [1-9]", properties.read_text(), re.MULTILINE))
    return [str(number) for number in range(count)]
