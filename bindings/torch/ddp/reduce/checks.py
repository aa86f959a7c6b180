"""Checks of the first steps: the ranks' settings must be equal, and their gradients should not be."""

from __future__ import annotations

import zlib
from collections.abc import Collection, Mapping, Sequence

import numpy as np

import torch
from kvstore.bindings.torch.ddp.reduce.channel import BaseChannel
from kvstore.bindings.torch.ddp.reduce.plan import GradientSpec, ParameterCuts
from kvstore.compression.codec import Params
from kvstore.compression.registry import params_to_strings
from kvstore.errors import ConfigError
from kvstore.group.fingerprints import BLOCKS, as_fingerprint, block_sums
from kvstore.group.identical_batches import Fingerprints, describe_identical, may_be_identical, may_refuse, push_name
from torch import Tensor

type Settings = dict[str, dict[str, str]]
"""The settings that must be the same on every rank: kind -> name -> value."""

_MAX_FINGERPRINT_EXCHANGES = 16
"""The maximum number of all-gathers that the check for identical batches makes."""


def settings_of(
    params: Params, exempt: Collection[str], gradients: Sequence[GradientSpec], entries: Mapping[str, ParameterCuts]
) -> Settings:
    """Return the hook's settings that all ranks must agree on, as four dicts of strings, without comparing them.

    The dicts cover the compression, the exempt parameters, the `gradients` of the next bucket, and the step and chunks
    of each of the plan's `entries`.
    """
    exempt_names = {*exempt, *(gradient.name for gradient in gradients if gradient.exempt)}
    parameters = {}
    for index, gradient in enumerate(gradients):
        parameters[str(index)] = f"{gradient.name!r} ({gradient.dtype.name}, shape {gradient.shape})"

    states = {}
    for name, entry in sorted(entries.items()):
        states[name] = f"at step {entry.round} (chunks {zlib.crc32(repr(entry.cuts).encode()):08x})"

    return {
        "compression_params": dict(sorted(params_to_strings(params).items())),
        "exempt": dict.fromkeys(sorted(exempt_names), "yes"),
        "parameters of the bucket": parameters,
        "loaded states": states,
    }


class FingerprintExchange:
    """All-gathers the fingerprints of a bucket until it is clear whether ranks train on the same batches.

    In most jobs that takes one all-gather. All ranks see the same fingerprints, so they all stop at the same one.
    """

    def __init__(self, world_size: int, remedy: str = "") -> None:
        """Create the check, which is skipped with one rank. `remedy` is appended to the message."""
        self._remedy = remedy
        self._exchanges_left = 0
        if world_size > 1:
            self._exchanges_left = _MAX_FINGERPRINT_EXCHANGES
        self._fingerprints: dict[int, Fingerprints] = {}
        self._watched: str | None = None
        """A parameter of the bucket to compare again in the next step. It is a name, since DDP may rebuild buckets."""

    @property
    def is_done(self) -> bool:
        """Whether the check has ended: its result is clear, its all-gathers are used up, or there is only one rank."""
        return not self._exchanges_left

    def wants(self, gradients: Sequence[GradientSpec]) -> bool:
        """Return whether the bucket with these gradients should be passed to `compare`.

        Until the check is done, that is the bucket with the watched parameter, or any bucket while none is watched.
        """
        if self.is_done:
            return False
        return self._watched is None or any(gradient.name == self._watched for gradient in gradients)

    def compare(self, channel: BaseChannel, flat: Tensor, gradients: Sequence[GradientSpec]) -> None:
        """All-gather the fingerprints of a bucket before it is summed, and refuse identical batches on all ranks.

        The check ends once the result is clear. Until then, the bucket's largest parameter is watched in the next step,
        or any bucket is tried if fewer than two ranks have a fingerprint. This blocks, and raises ConfigError
        or the errors of `exchange`.
        """
        self._exchanges_left -= 1
        fingerprints = _all_gather_fingerprints(channel, flat)
        if len(fingerprints) < 2:
            self._watched = None  # The bucket holds zeros or constants, so try the next one.
            return

        # Record this all-gather under a name of its own, and watch the bucket's largest parameter in the next step.
        bucket_crc = zlib.crc32(repr(gradients).encode())
        for rank, fingerprint in fingerprints.items():
            self._fingerprints.setdefault(rank, {})[push_name(bucket_crc, self._exchanges_left)] = fingerprint
        self._watched = max(gradients, key=lambda gradient: gradient.n).name

        text = describe_identical(self._fingerprints, is_refusal=True)
        if text and may_refuse():
            raise ConfigError(f"{text}. {self._remedy}" if self._remedy else text)
        if text or not may_be_identical(self._fingerprints):
            self._exchanges_left = 0


def _all_gather_fingerprints(channel: BaseChannel, flat: Tensor) -> dict[int, list[float]]:
    """All-gather the fingerprint of `flat`, and return the fingerprints by rank, for the ranks that have one.

    A fingerprint is made from the tensor's `BLOCKS` block sums. The floats are sent as their bits, so the size of a
    message is always the same.
    """
    own_sums = np.zeros(BLOCKS, np.float32)
    if len(flat):
        sums = block_sums(flat, torch).cpu().numpy()
        own_sums[: len(sums)] = sums

    by_rank = {}
    for rank, bits in enumerate(channel.all_gather_numbers(own_sums.view(np.int32).tolist())):
        fingerprint = as_fingerprint(np.array(bits, np.int32).view(np.float32))
        if fingerprint is not None:
            by_rank[rank] = fingerprint
    return by_rank
