"""Checks that all processes have the same data, and starts to divide it. Every process calls these functions."""

from __future__ import annotations

from typing import Any

from kvstore.bindings.torch.description.data import summarize_samples
from kvstore.bindings.torch.description.job import accepts_mismatch
from kvstore.bindings.torch.local_steps.data.batches import Batches
from kvstore.bindings.torch.local_steps.data.samples import Samples
from kvstore.bindings.torch.local_steps.data.shared_loader import Data, DataSettings
from kvstore.bindings.torch.local_steps.data.stream import Stream, StreamSamples
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.replica import Replica
from kvstore.group.description import Part, Subject, compare_in
from kvstore.local_steps.sampling.piggyback import data_settings
from kvstore.local_steps.sampling.plan import Planner
from torch.utils.data import DataLoader


def compare_data(replica: Replica, link: WorkerLink, loader: DataLoader[Any], data: Data) -> None:
    part = Part(accepts=accepts_mismatch())
    if isinstance(data, Stream):  # reading it could take minutes, to fill a shuffle buffer
        part.settings = {name: str(value) for name, value in data_settings(data.size, data.seed).items()}
    else:
        part.settings = {"len(dataset)": str(len(loader.dataset))}
        part.samples = summarize_samples(loader)
    if isinstance(data, Batches):
        part.settings["len(loader)"] = str(data.size)
        part.settings["checksum of the batches (by batch size, drop_last and seed)"] = str(data.checksum)
    compare_in(replica, Subject.DATA, part, member="this replica's rank")
    link.run(lambda worker: worker.description.compare(Subject.DATA, part))


def start_sharing(
    replica: Replica,
    link: WorkerLink,
    size: int | Stream,
    seed: int,
    per_step: int,
    settings: DataSettings | None,
    job_runs_loop: bool,
) -> Samples:
    stream = None
    if isinstance(size, Stream):
        stream = size
        size, seed = stream.size, stream.seed
    replica.check_settings("ElasticSampler", data_settings(size, seed) | {"samples_per_step": per_step})
    ledger = None
    with link.call() as worker:
        if worker is not None and replica.position == 0:
            worker.share_samples(size, seed, job_runs_loop)
            ledger = worker.ledger
            if ledger is not None and settings is not None:
                planner = Planner(settings.epochs, settings.steps, worker.schedule.period)
                ledger.step = worker.steps
                ledger.start_planning(planner, per_step * replica.size * planner.period)
    if stream is not None:
        return StreamSamples(replica, link, ledger, per_step, stream)
    return Samples(replica, link, ledger, per_step)
