"""`ElasticSampler`: a sampler for `LocalSteps` that follows the job's membership."""

from __future__ import annotations

from collections.abc import Iterator, Sized
from typing import Annotated

from msgspec import Meta

from kvstore.bindings.torch.local_steps.binding import LocalSteps, handle_of
from kvstore.validation import convert_value, wrong_parameter
from torch.utils.data import Sampler

_OWNER = "ElasticSampler"


class ElasticSampler(Sampler[int]):
    """A sampler that replaces `DistributedSampler` in a job whose workers come and go, or differ in speed.

    No two processes draw the same sample in an epoch. Samples of a worker that left, was late or was faulty are drawn
    again, unless a round has counted them. The checkpoints of `local` include the sampler's position.

    It is endless and has no length: each epoch is reshuffled and follows the last. Every process creates it at the same
    point, before the first step. A new iterator continues after the last step.

    Args:
        dataset: A map-style dataset, the same in all processes. Only its length is used.
        local: The `LocalSteps` whose rounds divide the samples.
        samples_per_step: The number of samples that this process trains on for each `local.step()`, which is the batch
            size times the accumulation steps. Any further samples count as only prefetched by a `DataLoader`.
        seed: The seed of the order of samples. Default: 0.

    Raises:
        ParameterError: An argument is invalid, or the dataset has fewer than two samples for each replica.
        MismatchError: The length or the seed differs between processes.
        ConfigError: `local` has a sampler already, or has taken a step.

    Example:
        # gradkv launch -n 2 -- python example.py
        import torch
        from kvstore.bindings.torch import ElasticSampler, LocalSteps

        torch.manual_seed(0)  # every process has the same dataset
        dataset = torch.randn(320, 8)
        model = torch.nn.Linear(8, 1)
        inner = torch.optim.AdamW(model.parameters())
        local = LocalSteps(model, optimizer=inner, sync_every=10)

        sampler = ElasticSampler(dataset, local, samples_per_step=8)
        for inputs in torch.utils.data.DataLoader(dataset, batch_size=8, sampler=sampler):
            model(inputs).square().mean().backward()
            inner.step()
            inner.zero_grad()
            local.step()
            if local.steps >= 50:
                break
        local.finish()
    """

    def __init__(self, dataset: Sized, local: LocalSteps, *, samples_per_step: int, seed: int = 0) -> None:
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
        """Return an endless iterator over this process's dataset indices, which continues after the last step."""
        return self._samples.indices()
