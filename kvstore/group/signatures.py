"""Signatures of weight tensors, and the rule by which a script's initial weights count as those of a job.

Equal values are not required, because the same command does not always produce them. It may draw weights without a
seed, or load a checkpoint that it has written itself.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec
import numpy as np

from kvstore.shared_types import Key
from kvstore.values.arrays import describe, device_context, host_view
from kvstore.values.dtypes import DTYPES, NDArray, rounded

MAX_READ_ELEMENTS = 1 << 16
"""How many leading elements of a tensor are read. Their spread is then known to within about 0.3 %."""
MAX_KEPT_VALUES = 32
"""How many of those elements a signature keeps."""
_MIXED_TOLERANCE = 2**-7
"""The relative tolerance between weights of different precisions: twice the rounding error of bfloat16."""
_TOLERANCE = 2**-11
"""The relative tolerance between weights of one precision, which different hardware may have computed."""
_STANDARD_ERRORS = 7
"""How many standard errors the means or spreads of two draws may lie apart. Chance exceeds this once in 10**11."""
_NEARER = 0.85
"""The highest `_relative_distance` of the job's own weights. Those from half its steps have about 0.7 or less."""


class Signature(msgspec.Struct, array_like=True):
    """A few values and the statistics of a tensor's first `MAX_READ_ELEMENTS` elements.

    Attributes:
        size: The number of elements of the whole tensor.
        kept: Up to `MAX_KEPT_VALUES` elements, as little-endian float32.
        mean, spread, kurtosis: The moments of the elements that were read. `spread` is the standard deviation.
        seed: Identifies the seeds that the script has chosen.
    """

    size: int
    kept: bytes
    mean: float
    spread: float
    kurtosis: float
    seed: int

    @property
    def values(self) -> NDArray:
        """The kept elements, as float64."""
        return np.frombuffer(self.kept, "<f4").astype(np.float64)


class Versions(NamedTuple):
    """One tensor at the job's start, in the script that resumes the job, and in the job's checkpoint.

    `saved` is None if the checkpoint does not hold the tensor. `is_pretrained` says that it was read from a file.
    """

    key: Key
    original: Signature
    script: Signature
    saved: Signature | None
    is_pretrained: bool = False


def signature_of(array: Any, key: Key, seed: int = 0) -> Signature:
    """Return the signature of a non-empty floating-point array of any library. Non-finite elements count as 0."""
    template = describe(array, key)
    if template.on_device:  # Only the elements that are read are copied to the host.
        with device_context(array):
            array = array.reshape(-1)[:MAX_READ_ELEMENTS]
    read = rounded(host_view(array, key).reshape(-1)[:MAX_READ_ELEMENTS], DTYPES["float32"])
    read = np.where(np.isfinite(read), read, 0).astype(np.float64)

    # Multiples of a prime visit every column of a matrix, which a stride that divides the size would not.
    kept = read[np.arange(min(read.size, MAX_KEPT_VALUES)) * 1_000_003 % read.size]
    spread = float(read.std()) if read.min() < read.max() else 0.0
    kurtosis = float(np.square(np.square((read - read.mean()) / spread)).mean()) if spread else 0.0
    size = math.prod(template.shape)
    return Signature(size, kept.astype("<f4").tobytes(), float(read.mean()), spread, kurtosis, seed)


def foreign_keys(tensors: Sequence[Versions]) -> list[Key]:
    """Return the keys of the tensors which show that the script does not begin from the job's weights, if any do.

    The script's weights are the job's if each tensor has its original values or is another draw of the same random
    initialization, with the same seed or none. They are also the job's if they lie on the way that its training took.
    """
    changed = [tensor for tensor in tensors if _differing(tensor.original, tensor.script).any()]
    is_reseeded = any(tensor.original.seed != tensor.script.seed for tensor in changed)
    foreign = [tensor for tensor in changed if is_reseeded or not _may_be_redrawn(tensor)]

    # A script may reinitialize a part of a pretrained model, such as its head or added tokens' rows, but not most.
    pretrained = [tensor for tensor in tensors if tensor.is_pretrained and tensor.script.spread]
    if (
        pretrained
        and np.concatenate([_differing(tensor.original, tensor.script) for tensor in pretrained]).mean() > 0.75
    ):
        foreign = changed

    # A fine-tune has its base's moments. A few correlated tensors prove nothing, since an initialization may add noise
    # to a pattern, as to an LSTM's forget gates.
    correlated = [tensor for tensor in changed if _are_correlated(tensor.original, tensor.script)]
    if not foreign and 2 * _read_elements(correlated) > _read_elements(changed):
        foreign = correlated

    # A few values of another seed may lie near the checkpoint's by chance.
    is_too_small = is_reseeded and _read_elements(changed) < 2 * MAX_KEPT_VALUES
    if foreign and (is_too_small or _relative_distance(changed) > _NEARER):
        return [tensor.key for tensor in foreign]
    return []


def _read_elements(tensors: Sequence[Versions]) -> int:
    """Return the number of elements that the signatures of these tensors cover."""
    return sum(min(tensor.script.size, MAX_READ_ELEMENTS) for tensor in tensors)


def _precision(values: NDArray) -> str:
    """Return the name of the coarsest dtype that holds these values exactly."""
    names = (name for name in ("bfloat16", "float16") if (rounded(values, DTYPES[name]).astype(float) == values).all())
    return next(names, "float32")


def _differing(first: Signature, second: Signature) -> NDArray:
    """Return the mask of the kept values that differ by more than rounding."""
    is_mixed = _precision(first.values) != _precision(second.values)
    tolerance = _MIXED_TOLERANCE if is_mixed else _TOLERANCE

    # A weight that was computed has the rounding error of a typical one even if it is small. float16 has no numbers
    # much smaller than 1e-7.
    bounds = tolerance * (np.abs(first.values) + first.spread / 2) + 1e-7
    is_different: NDArray = np.abs(first.values - second.values) > bounds
    return is_different


def _leeway(count: int) -> float:
    """Return the factor by which the spread of `count` values may differ by chance, beyond its normal error.

    The spread of so few values is r times too small with a probability of about r**-(count - 1), which is e**-20 here.
    """
    return math.exp(20 / max(count - 1, 1))


def _may_be_redrawn(tensor: Versions) -> bool:
    """Return whether a changed tensor has the mean and spread of another draw from its original distribution."""
    first = tensor.original
    second = tensor.script
    count = min(first.size, MAX_READ_ELEMENTS)

    # Equal values are a constant, which has changed, unless a few random ones have been rounded to the same number.
    if not (first.spread and second.spread):
        return count == 1 or (count < 4 and first.spread != second.spread)

    mean_error = math.hypot(first.spread, second.spread) / math.sqrt(count)
    if abs(first.mean - second.mean) > _STANDARD_ERRORS * mean_error * _leeway(count):
        return False

    # This is the standard error of the logarithm of the spreads' ratio. Heavy tails make it larger.
    spread_error = math.sqrt((max(first.kurtosis, second.kurtosis, 3) - 1) / (2 * count))
    return abs(math.log(first.spread / second.spread)) <= _STANDARD_ERRORS * spread_error + math.log(_leeway(count))


def _are_correlated(first: Signature, second: Signature) -> bool:
    """Return whether the values that differ are much closer to each other than two independent draws would be."""
    mask = _differing(first, second)
    first_values = first.values[mask]
    second_values = second.values[mask]
    if first_values.size < 4:
        return False

    independent_spread = math.hypot(first_values.std(), second_values.std())
    return bool((first_values - second_values).std() < independent_spread / 2 / _leeway(first_values.size))


def _relative_distance(tensors: Sequence[Versions]) -> float:
    """Return how far the script's values are from the checkpoint's, relative to how far they have come from the start.

    It is near 0 if both are from about the same step of one training, and about 1 or more if they are unrelated. It is
    the mean over the tensors, weighted by their kept values.
    """
    ratios = []
    for _, original, script, saved, _ in tensors:
        if saved is None:
            ratios.append(1.0)
            continue
        travelled = max(math.dist(original.values, script.values), math.dist(original.values, saved.values))
        ratios.append(math.dist(script.values, saved.values) / travelled)
    return float(np.average(ratios, weights=[tensor.script.values.size for tensor in tensors]))
