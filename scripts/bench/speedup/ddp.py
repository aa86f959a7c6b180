"""Times a few steps of real DDP over gloo, with a forked process on each host."""

from __future__ import annotations

import os
import tempfile
import time
import warnings
from functools import partial
from typing import Any

import torch

from scripts.accuracy.worth.execute import load_task
from scripts.accuracy.worth.forked import in_processes
from scripts.accuracy.worth.run import Run
from scripts.accuracy.worth.task import Task
from scripts.bench.network import inside
from scripts.bench.speedup.case import Case

UNTIMED_STEPS = 2
"""DDP rebuilds its buckets in the second step."""
TIMED_STEPS = 3


def seconds_per_step(case: Case) -> float:
    task = load_task(Run(case.task).task_module, 0)

    def machine(rendezvous: str, rank: int) -> dict[str, Any]:
        os.environ["GLOO_SOCKET_IFNAME"] = "uplink"
        with inside(network.host(rank)):
            torch.distributed.init_process_group("gloo", rendezvous, rank=rank, world_size=case.machines)
            seconds = _time_steps(task, case.step_time)
            torch.distributed.barrier()
        return {"seconds": seconds}

    with case.network() as network, tempfile.TemporaryDirectory() as folder:
        results = in_processes([partial(machine, f"file://{folder}/store", rank) for rank in range(case.machines)])
    return float(sum(result["seconds"] for result in results) / case.machines)


def _time_steps(task: Task, step_time: float) -> float:
    warnings.filterwarnings("ignore", "`broadcast_buffers` is deprecated")  # older versions lack its successor
    model = torch.nn.parallel.DistributedDataParallel(task.model, init_sync=False, broadcast_buffers=False)
    optimizer = torch.optim.AdamW(model.parameters(), task.rate)
    batch = torch.utils.data.default_collate(task.samples[: task.batch])
    ends = [time.monotonic()]
    for _ in range(UNTIMED_STEPS + TIMED_STEPS):
        loss = model(**batch)["loss"]
        time.sleep(max(0, ends[-1] + step_time - time.monotonic()))  # a later sleep would hide the all-reduce
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        ends.append(time.monotonic())
    return (ends[-1] - ends[UNTIMED_STEPS]) / TIMED_STEPS
