"""Encodes the keys of one push on their PyTorch device, so that only encoded bytes are copied to the host.

Validation and encoding are one step here, so that a call waits for the device once. That step changes no encoder: the
new residuals are new tensors, which `KeyEncoder.encode` adopts later. So a call can still be refused as a whole.
Gradients that may contain NaN or infinity are left to `KeyEncoder.prepare` on the host, which counts them and applies
`on_nonfinite`.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Sequence
from itertools import chain, islice
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from kvstore.compression.batched.batch import SLAB, cached_batch, slab_runs
from kvstore.compression.batched.coders import assuming_live_rows
from kvstore.compression.batched.slots import from_slot, supports
from kvstore.compression.batched.transfers import to_host
from kvstore.compression.codec import CHUNK_ELEMENTS, Codec, Context, Params
from kvstore.compression.codecs.none import NoneParams
from kvstore.compression.conversions import on_host
from kvstore.compression.encoder import EncodedOnDevice, KeyEncoder, PreparedGradient
from kvstore.compression.kernels.torch.tensors import as_bytes, joined, upload
from kvstore.compression.registry import feedback_enabled
from kvstore.compression.sent_share import weighed_sample
from kvstore.shared_types import Key
from kvstore.validation import FLOAT32_MAX

_UNCOMPRESSED = NoneParams()


class TensorGradient(NamedTuple):
    """One key's gradient tensor, with the key's encoder, compression parameters and round number.

    The tensor has the key's size and dtype.
    """

    encoder: KeyEncoder
    tensor: Tensor
    params: Params
    round: int

    @property
    def codec(self) -> Codec | None:
        """The codec of this push, or None if the key is sent uncompressed."""
        return self.encoder.codec_for(self.params, self.round)

    @property
    def feedback(self) -> bool:
        """Whether this push is compressed with error feedback."""
        codec = self.codec
        return codec is not None and feedback_enabled(codec)

    def contexts(self) -> list[Context]:
        """Return the `Context` of each chunk of this push."""
        return self.encoder.contexts(self.codec, self.round)


def prepare_on_device(gradients: Sequence[TensorGradient]) -> dict[Key, PreparedGradient]:
    """Encode the gradients on their devices where possible, and return the finished pushes by key.

    No encoder is changed. The caller must prepare the missing keys on the host: their codec or dtype is not supported,
    they may not be finite, or their run has no compressed key.
    """
    # A run is a list of gradients with the same device and dtype, and at most `SLAB` elements unless it has only one.
    groups = defaultdict(list)
    for gradient in filter(_suits_device, gradients):
        groups[gradient.tensor.device, gradient.tensor.dtype].append(gradient)
    runs = [run for group in groups.values() for run in slab_runs(group, SLAB, lambda gradient: gradient.encoder.n)]
    runs = [run for run in runs if any(gradient.codec for gradient in run)]

    # The first pass assumes that no row is all zeros. The second repeats the runs for which that was wrong.
    prepared: dict[Key, PreparedGradient] = {}
    for exact in (False, True):
        encoded = [_EncodedRun(run, exact) for run in runs]
        runs = []
        for run, packed in zip(encoded, to_host([run.packed for run in encoded]), strict=True):
            if (pushes := run.unpack(packed.numpy())) is None:
                runs.append(run.gradients)
            else:
                prepared |= {push.encoder.key: push for push in pushes}
    return prepared


def _suits_device(gradient: TensorGradient) -> bool:
    """Return whether a gradient can be part of a run that is encoded on its device.

    It cannot if it is empty, if its codec or dtype is unsupported, if it is encoded whole, or if it has a residual but
    no error feedback.

    Small uncompressed keys qualify too, which saves a separate copy to the host for each.
    """
    encoder = gradient.encoder
    if not encoder.n or not supports(gradient.params, encoder.dtype):
        return False
    if encoder.encodes_whole(gradient.codec):  # A batch consists of chunks.
        return False

    # The host sends a residual that an earlier codec has left, once.
    if encoder.residual is not None and not gradient.feedback:
        return False
    return gradient.codec is not None or encoder.n < CHUNK_ELEMENTS


class _EncodedRun:
    """A run of keys with the same device and dtype, encoded on that device when the instance is created.

    `packed` is one uint8 tensor with everything that the host needs: some float32 numbers, then the slots. Copy it to
    the host and pass it to `unpack`. Unless `exact`, encoding does not wait for the device, and assumes that no row is
    all zeros.
    """

    def __init__(self, run: list[TensorGradient], exact: bool) -> None:
        """Encode the run on its device, with a copy of its residuals, and build `packed`. No encoder is changed."""
        started = time.perf_counter()
        sizes = [gradient.encoder.n for gradient in run]
        self.gradients = run
        self._values = [gradient.tensor.detach().reshape(-1) for gradient in run]
        flat = joined(self._values).contiguous()
        chunks = [(g.params if g.codec else _UNCOMPRESSED, ctx) for g in run for ctx in g.contexts()]
        self._batch = cached_batch(chunks, flat.device)
        self._contexts = [ctx for _, ctx in chunks]

        # The batch overwrites the copy with the new residuals. The encoders' own stay unchanged.
        residual = _copy_of_residuals(run, flat) if any(gradient.feedback for gradient in run) else None
        with assuming_live_rows(not exact) as self._assumptions:
            data, self._slot_sizes = self._batch.encode(flat, self._contexts, residual)

        unsent = [None] * len(run) if residual is None else residual.split(sizes)
        self._unsent = [part if gradient.feedback else None for gradient, part in zip(run, unsent, strict=True)]

        # Collect the numbers for `unpack`: each assumption's smallest row code, the largest magnitudes of the input and
        # of the new residual, and the samples for the statistics.
        samples = [_samples(g, x, error) for g, x, error in zip(run, self._values, self._unsent, strict=True)]
        peaks = [torch.linalg.vector_norm(x, math.inf).view(1) for x in (flat, residual) if x is not None]
        least_codes = [codes.min().float().view(1) for _, codes in self._assumptions]
        numbers = [*least_codes, *peaks, *chain.from_iterable(samples)]
        self._lengths = [len(part) for part in numbers]
        self._peaks = len(peaks)
        self._samples = [len(pair) for pair in samples]
        self.packed = torch.cat([as_bytes(torch.cat(numbers).float()), data])
        self._seconds_per_element = (time.perf_counter() - started) / len(flat)

    def unpack(self, packed: Any) -> list[PreparedGradient] | None:
        """Build each key's `PreparedGradient` push, with its payloads, from a NumPy copy of `packed`.

        A coder whose assumption was wrong gets `expects_zero_rows`, so that it does not assume again.

        Returns:
            The pushes. None if a row was wrongly assumed to be non-zero, so that the run must be encoded again with
            `exact`. An empty list if a value is not finite or might overflow.
        """
        # Read the float32 numbers in the order in which `__init__` has packed them. A smallest row code of 0 marks an
        # all-zero row.
        head_bytes = 4 * sum(self._lengths)
        numbers = iter(np.split(packed[:head_bytes].view(np.float32), np.cumsum(self._lengths)[:-1]))
        mistaken = [coder for coder, _ in self._assumptions if not next(numbers)[0]]
        peak, *bounds = (float(number[0]) for number in islice(numbers, self._peaks))

        # A wrong assumption is not made again by that coder. A run that may not be finite is left to the host.
        if mistaken and math.isfinite(peak):
            for coder in mistaken:
                coder.expects_zero_rows = True
            return None
        if not (peak + max(g.encoder.bound for g in self.gradients) <= FLOAT32_MAX and math.isfinite(sum(bounds))):
            return []

        # Each key takes its own payloads and samples from the two iterators, in order.
        slots = np.split(packed[head_bytes:], np.cumsum(self._slot_sizes)[:-1])
        chunks = zip(self._batch.params, slots, self._contexts, strict=True)
        payloads = ((params.type, from_slot(params, slot, ctx)) for params, slot, ctx in chunks)
        pushes = []
        for gradient, x, residual, samples in zip(
            self.gradients, self._values, self._unsent, self._samples, strict=True
        ):
            encoder = gradient.encoder
            done = EncodedOnDevice(
                payloads=list(islice(payloads, len(encoder.chunk_starts))),
                residual=residual,
                samples=list(islice(numbers, samples)),
                seconds=self._seconds_per_element * encoder.n,
            )
            bound = bounds[0] if gradient.feedback else 0.0
            pushes.append(
                PreparedGradient(
                    encoder=encoder,
                    flat=x,
                    codec=gradient.codec,
                    feedback=gradient.feedback,
                    round=gradient.round,
                    nonfinite=0,
                    bound=bound,
                    done=done,
                )
            )
        return pushes


def _copy_of_residuals(run: Sequence[TensorGradient], flat: Tensor) -> Tensor:
    """Return the keys' residuals, concatenated in a new float32 tensor on the device of `flat`.

    A missing residual counts as zeros. A residual that was loaded or last used on the host is uploaded.
    """
    missing = [gradient.encoder.n for gradient in run if gradient.encoder.residual is None]
    zeros = flat.new_zeros(max(missing), dtype=torch.float32) if missing else flat

    parts = []
    for gradient in run:
        residual = gradient.encoder.residual
        if residual is None:
            parts.append(zeros[: gradient.encoder.n])
        else:
            parts.append(
                residual.to(flat.device) if isinstance(residual, Tensor) else upload(on_host(residual), flat.device)
            )
    return torch.cat(parts)


def _samples(gradient: TensorGradient, values: Tensor, unsent: Tensor | None) -> list[Tensor]:
    """Return the strided samples of the gradient and of its residual for `SentShare.weigh_samples`.

    The list is empty in rounds that are not sampled.
    """
    sample = weighed_sample(gradient.encoder.n, gradient.round)
    return [] if sample is None else [x[sample] for x in (values, unsent) if x is not None]
