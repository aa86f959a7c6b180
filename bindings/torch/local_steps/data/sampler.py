"""`ElasticSampler`: a sampler for `LocalSteps` that follows the job's membership."""

from __future__ import annotations

from collections.abc import Iterator, Sized
from typing import Annotated

from msgspec import Meta

from kvstore.bindings.torch.local_steps.binding import LocalSteps, handle_of
from kvstore.validation import convert_value, wrong_parameter
from torch.utils.data import Sampler

_OWNER = "ElasticSampler"


class ElasticSampler(Sampler[int]):  # type: ignore[misc]  # torch is not read by mypy
    """Replaces `DistributedSampler` in a job whose workers come and go, or differ in speed::

        sampler = ElasticSampler(dataset, local, samples_per_step=batch_size * accumulation_steps)
        for batch in DataLoader(dataset, batch_size=batch_size, sampler=sampler):
            ...
            local.step()
            if local.steps >= total:
                break

    No two processes draw the same sample in an epoch. Samples of a worker that left, was late or was faulty are drawn
    again, unless a round has counted them. The checkpoints of `local` include it.

    It is endless and has no length: each epoch is reshuffled and follows the last. Every process creates it at the
    same point, before the first step. A new iterator continues after the last step.
    """

    def __init__(self, dataset: Sized, local: LocalSteps, *, samples_per_step: int, seed: int = 0) -> None:
        """Args:
            dataset: a map-style dataset, the same in all processes. Only its length is used.
            samples_per_step: how many samples this process trains on for each `local.step()`. Any further ones
                have only been prefetched by a `DataLoader`.

        Raises:
            ParameterError: an argument is invalid, or the dataset has fewer than two samples for each replica.
            MismatchError: the length or the seed differs between processes.
            ConfigError: `local` has a sampler already, or has taken a step.
        """
        if not isinstance(local, LocalSteps):
            raise wrong_parameter(_OWNER, "local", type(local).__name__, "a kvstore.bindings.torch.LocalSteps")
        if not isinstance(dataset, Sized):
            raise wrong_parameter(_OWNER, "dataset", type(dataset).__name__, "a dataset with a length")
        per_step = convert_value(samples_per_step, Annotated[int, Meta(ge=1)], "samples_per_step", _OWNER)
        self._samples = handle_of(local).share_samples(len(dataset), convert_value(seed, int, "seed", _OWNER), per_step)

    @property
    def epoch(self) -> int:
        """The number of epochs that the job has completed. It rises in the same round on all workers."""
        return self._samples.epoch

    def __iter__(self) -> Iterator[int]:
        return self._samples.indices()
