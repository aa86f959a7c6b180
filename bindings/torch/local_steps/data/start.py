"""Checks that all processes have the same data, and starts to divide it. Every process calls these functions."""

from __future__ import annotations

import logging
from fractions import Fraction

from kvstore.bindings.torch.description.data import summarize_samples
from kvstore.bindings.torch.local_steps.data.arguments import Data, DataSettings
from kvstore.bindings.torch.local_steps.data.batches import DivisibleBatches, SharedBatches, samples_in
from kvstore.bindings.torch.local_steps.data.samples import Samples
from kvstore.bindings.torch.local_steps.data.stream import Stream, StreamSamples
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.group.description import DATASET_LENGTH, Part, Subject, compare_in, decode
from kvstore.group.mismatch import accepts_mismatch
from kvstore.local_steps.auto_scale.division import INDIVISIBLE
from kvstore.local_steps.sampling.piggyback import data_settings
from kvstore.shared_types import SETTINGS_TOPIC
from kvstore.store import KVStore
from torch.utils.data import DataLoader

log = logging.getLogger("kvstore")

_BATCH_SIZE = "the job's batch size"


def job_batch_size(link: WorkerLink, own: int) -> int:
    """Return the batch size by which the job counts batches: its checkpoint's, or else its first worker's.

    This is a collective of all processes. The replica's leader logs if the result differs from `own`, this process's
    batch size.
    """
    size: int = link.replica.leader_value(link.run(lambda worker: _agree_on_batch_size(worker.kvstore, own)))
    if size != own and link.replica.position == 0:
        log.debug(
            "the job reads its data in order, in batches of %d samples, which this machine regroups into batches of "
            "%d. If it matters which samples share a batch, give all machines the same batch size",
            size,
            own,
        )
    return size


def _agree_on_batch_size(store: KVStore, own_size: int) -> int:
    """Return the first worker's batch size on all workers, through an all-gather.

    Each worker proposes the size in the job's checkpoint if there is one, and otherwise `own_size`.
    """
    saved_data = decode(store.checkpoints.library_state.description).get(Subject.DATA, Part())
    size = int(saved_data.settings.get(_BATCH_SIZE, own_size))
    # A worker that joins later has missed the first call. The scheduler repeats agreed settings to it.
    for topic in (_BATCH_SIZE, SETTINGS_TOPIC + _BATCH_SIZE):
        if sizes := store.group.all_gather(size, topic, int):
            size = sizes[sizes.root]
    return size


def compare_data(link: WorkerLink, loader: DataLoader[object], data: Data) -> None:
    """Describe this process's dataset, and compare it within the replica and with the other workers'.

    A stream is described by its shards and seed, and other data by its length and some samples. Shared batches add
    their number and checksum.
    """
    # A `Part` is one subject's section of the description by which the processes check that they run the same job.
    part = Part(accepts=accepts_mismatch())

    # A stream is not read, because filling its shuffle buffer could take minutes.
    if isinstance(data, Stream):
        part.settings = {name: str(value) for name, value in data_settings(data.size, data.seed).items()}
    else:
        part.settings = {DATASET_LENGTH: str(samples_in(loader))}
        part.samples = summarize_samples(loader)
    if isinstance(data, SharedBatches):
        part.settings["len(loader)"] = str(data.size)
        part.settings["checksum of the batches (by batch size, drop_last and seed)"] = str(data.checksum)
    if isinstance(data, DivisibleBatches):
        part.settings[_BATCH_SIZE] = str(data.size.parts)

    # Compare within the replica first, and then between the workers.
    compare_in(link.replica, Subject.DATA, part, member="this worker's process")
    link.run(lambda worker: worker.description.compare(Subject.DATA, part))


def start_sharing(
    link: WorkerLink, size: int | Stream, seed: int, per_step: int | Fraction, settings: DataSettings | None
) -> Samples:
    """Start dividing a dataset of `size` samples, or a stream, and return this process's `Samples`.

    The processes of the replica first compare their settings. The leader then attaches the ledger to the rounds and,
    with `settings`, plans the job. `per_step` is the number of samples in each step of this process.
    """
    stream = None
    if isinstance(size, Stream):
        stream = size
        size = stream.size
        seed = stream.seed

    link.replica.check_settings("ElasticSampler", data_settings(size, seed) | {"samples_per_step": str(per_step)})
    script_step = INDIVISIBLE if settings is None else settings.script_step

    # A straggler may take fewer steps only if the data ends the loop, and no collective can reach another replica.
    job_runs_loop = settings is not None and not link.placement.group_spans_replicas

    # Only the replica's leader has the ledger, the job's record of who reads which samples.
    ledger = None
    with link.call() as worker:
        if worker is not None and link.replica.position == 0:
            divides = settings is not None and bool(settings.divides)
            ledger = worker.engine.share_samples(size, seed, job_runs_loop, divides)
            if settings is not None:
                offered_step = script_step if settings.may_divide else INDIVISIBLE
                replica_samples = per_step * link.replica.size
                ledger.plan_job(settings.epochs, settings.steps, replica_samples, offered_step, settings.ends_by_data)

    if stream is not None:
        return StreamSamples(link, ledger, per_step, script_step, stream)
    return Samples(link, ledger, per_step, script_step)
