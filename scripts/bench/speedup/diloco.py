"""Trains with torchft's DiLoCo, in a forked process on each host.

torchft listens on all interfaces, so it runs only inside the benchmark's network namespaces. Its telemetry is off.
"""

from __future__ import annotations

import gc
import multiprocessing
import os
import time
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, replace
from datetime import timedelta
from functools import partial
from typing import Any

import torch

from scripts.accuracy.worth.curve import Curve
from scripts.accuracy.worth.execute import load_task
from scripts.accuracy.worth.forked import in_processes
from scripts.accuracy.worth.pace import Pace
from scripts.accuracy.worth.run import Run
from scripts.accuracy.worth.train import held_out_metrics, trained_weights, trainer_of
from scripts.bench.network import FIRST, Network, inside, made, traffic
from scripts.bench.speedup.case import Case
from scripts.bench.speedup.tuning import Settings

os.environ["TORCHFT_USE_OTEL"] = "false"  # torchft reads these on import
os.environ.setdefault("RUST_LOG", "warn")
try:
    import torchft.coordination
    import torchft.local_sgd
except ImportError as error:
    raise SystemExit(
        f"--method torchft needs `pip install torchft==0.2.0 opentelemetry-sdk==1.39.1`: {error}"
    ) from None

LIGHTHOUSE = f"{FIRST}:29510"
TIMEOUT = 600
ALPHA = 0.5
"""The share of its own weights that a machine keeps in a delayed round. With 0, the delay's steps would be lost."""
HEARTBEAT = timedelta(seconds=2)
"""The default of 0.1 s would take a noticeable share of a scaled link."""


def accumulation_of(case: Case) -> int:
    return int(load_task(Run(case.task).task_module, 0).arguments.get("gradient_accumulation_steps", 1))


def train(case: Case, seed: int, settings: Settings, is_timed: bool) -> dict[str, Any]:
    """Return the first machine's metrics. An untimed run has the same ones, without padding or a limit on the link."""
    task = load_task(Run(case.task).task_module, seed)
    accumulation = task.arguments.get("gradient_accumulation_steps", 1) // settings.parts
    arguments = {"seed": seed, "max_steps": settings.steps, "gradient_accumulation_steps": accumulation}
    arguments |= {"learning_rate": task.rate * settings.rate_factor, "adam_beta1": settings.beta1}
    barrier = multiprocessing.get_context("fork").Barrier(case.machines, timeout=TIMEOUT)

    def machine(rank: int) -> dict[str, Any]:
        os.environ["GLOO_SOCKET_IFNAME"] = "uplink"
        gc.freeze()  # or each collection would copy the parent's memory
        curve = Curve(task, settings.rounds if is_timed else 0)  # the weights just after each round
        with inside(network.host(rank)), ExitStack() as stack:
            if rank == 0:
                lighthouse = torchft.coordination.LighthouseServer(
                    LIGHTHOUSE, case.machines, heartbeat_timeout_ms=1000 * TIMEOUT
                )
                stack.callback(lighthouse.shutdown)
            barrier.wait()
            began = time.monotonic()
            shard = replace(task, samples=task.samples[rank :: case.machines])
            trainer = stack.enter_context(trainer_of(shard, arguments))
            pace = Pace(case.step_time / settings.parts if is_timed else 0, trainer)
            trainer.add_callback(pace)
            trainer.add_callback(curve)
            with _diloco(trainer, settings, network, rank):
                trainer.train()
                record = {"began": began, "ended": time.monotonic(), "overruns": pace.overruns, "sent": traffic()[1]}
                barrier.wait()
            record["checksum"] = zlib.crc32(trained_weights(task).numpy())
            if rank > 0:
                return record
            return {**record, "metrics": held_out_metrics(task, trainer), "curve": curve.evaluate(trainer)}

    with case.network() if is_timed else _fast_network(case.machines) as network:
        records = in_processes([partial(machine, rank) for rank in range(case.machines)])
    if not settings.delay and len({record["checksum"] for record in records}) > 1:
        raise SystemExit("the machines ended with different weights, so torchft has not synchronized them")
    began = min(record["began"] for record in records)
    return {
        **records[0]["metrics"],
        "steps": settings.steps,
        "seconds": max(record["ended"] for record in records) - began,
        "curve": [point | {"time": point["time"] - began} for point in records[0]["curve"]],
        "details": {
            "settings": asdict(settings),
            "sent_bytes": [record["sent"] for record in records],
            "overruns": sum(record["overruns"] for record in records),
            "rounds": [(settings.sync_every, settings.steps)],
            "batches": [(accumulation, settings.steps)],
        },
    }


@contextmanager
def _fast_network(machines: int) -> Iterator[Network]:
    with made(network := Network(f"speedup{os.getpid()}", machines)):
        yield network


@contextmanager
def _diloco(trainer: Any, settings: Settings, network: Network, rank: int) -> Iterator[None]:
    """Synchronize the Trainer's trained parameters. Given the whole model, torchft would send the frozen ones too."""
    trained = torch.nn.ParameterList(weight for weight in trainer.model.parameters() if weight.requires_grad)
    store = torch.distributed.TCPStore(network.address(rank), 0, is_master=True, wait_for_workers=False)
    manager = torchft.Manager(
        torchft.ProcessGroupGloo(),
        trained.load_state_dict,
        trained.state_dict,
        min_replica_size=network.workers,
        use_async_quorum=False,
        rank=0,
        world_size=1,
        store_addr=network.address(rank),
        store_port=store.port,
        lighthouse_addr=f"http://{LIGHTHOUSE}",
        replica_id=str(rank),
        hostname=network.address(rank),
        heartbeat_interval=HEARTBEAT,
        init_sync=False,  # all machines begin with identical weights
    )
    momentum = settings.outer_momentum
    with torchft.local_sgd.DiLoCo(
        manager,
        [trained],
        trainer.create_optimizer(),
        torch.optim.SGD(trained, settings.outer_lr, momentum, nesterov=momentum > 0),
        settings.sync_every,
        use_bucketization=True,  # otherwise each tensor has an all-reduce, with its round trips
        fragment_sync_delay=settings.delay,
        fragment_update_alpha=ALPHA if settings.delay else 0,
    ):
        yield
    manager.shutdown()
    if manager.current_step() != settings.rounds:  # torchft discards a failed round, and continues
        raise SystemExit(f"torchft committed {manager.current_step()} of {settings.rounds} rounds on machine {rank}")
