"""Describes a dataset by a few of its samples. Each is read twice, and fields that vary count as augmented."""

from __future__ import annotations

import math
import os
import time
import zlib
from collections.abc import Iterator, Mapping, Sequence, Sized
from typing import Any, cast

import numpy as np

import torch
from kvstore.bindings.torch.checkpoint.random_state import seeded_temporarily
from kvstore.bindings.torch.model.parameters import has_elements
from torch.utils.data import DataLoader

MAX_DESCRIBED_SAMPLES = 32
"""The maximum number of samples that are read."""
MIN_DESCRIBED_SAMPLES = 4
"""The number of samples that are read even if that takes longer than `SECONDS`."""
MAX_DESCRIBED_FIELDS = 8
"""The maximum number of fields in a description, and of items read from a tuple or list."""
SECONDS = 1.0
"""Reading stops after this time, once `MIN_DESCRIBED_SAMPLES` have been read."""
_GOLDEN_RATIO = (math.sqrt(5) - 1) / 2

Summary = dict[str, int | float]


def summarize_samples(loader: DataLoader[Any]) -> dict[str, list[int | float]]:
    """Return `Part.samples` for a loader's dataset: for each field, one number per sample read.

    Up to `MAX_DESCRIBED_SAMPLES` samples are read twice each, through a new loader and with seeded generators, and
    fewer if that takes more than `SECONDS`. At most `MAX_DESCRIBED_FIELDS` fields are kept.

    The dataset must have a length. Fields that differ between two reads of a sample are left out.
    """
    # Each index is read twice in a row, to find the fields that augmentation changes.
    reader = DataLoader(
        loader.dataset,
        sampler=[index for index in _indices(len(cast(Sized, loader.dataset))) for _ in range(2)],
        collate_fn=_summarize,
        # A dataset for worker processes may open its files on first use, which must not happen before they fork.
        num_workers=min(loader.num_workers, 1),
        worker_init_fn=loader.worker_init_fn,
        multiprocessing_context=loader.multiprocessing_context,
        timeout=loader.timeout,
    )

    pairs: list[tuple[Summary, Summary]] = []
    deadline = time.monotonic() + SECONDS
    # With one seed, an augmentation that is too rare to show between the two reads is identical on all machines.
    with seeded_temporarily(loader.dataset):
        summaries = iter(reader)

        # Zipping the iterator with itself pairs the two reads of each sample.
        for pair in zip(summaries, summaries, strict=True):
            pairs.append(pair)
            if len(pairs) >= MIN_DESCRIBED_SAMPLES and time.monotonic() > deadline:
                break

    names = dict.fromkeys(name for first, _ in pairs for name in first)
    constant = [name for name in names if all(first.get(name) == second.get(name) for first, second in pairs)]
    return {name: [first.get(name, 0) for first, _ in pairs] for name in constant[:MAX_DESCRIBED_FIELDS]}


def _indices(size: int) -> list[int]:
    """Return up to `MAX_DESCRIBED_SAMPLES` distinct indices into a dataset of this size, starting with the last one.

    Any first few of them are spread evenly, and follow no period of the data, such as that of its labels.
    """
    # The fractional parts of the multiples of the golden ratio cover [0, 1) evenly.
    spread = [int(number * _GOLDEN_RATIO % 1 * size) for number in range(MAX_DESCRIBED_SAMPLES - 1)]
    return list(dict.fromkeys([size - 1, *spread]))[:size]


def _summarize(batch: Any) -> Summary:
    """Return one number for each field of a sample. This is the `collate_fn` for batches of one sample."""
    is_plain = isinstance(batch, list) and len(batch) == 1  # `__getitems__` may return a batch in any form.
    return dict(_fields("sample", batch[0] if is_plain else batch))


def _fields(name: str, value: Any) -> Iterator[tuple[str, int | float]]:
    """Yield a (name, number) pair for each field within `value`, recursing into mappings, tuples and lists.

    The number is the mean magnitude for floats and images, and a CRC-32 for integers and strings. Only the file name of
    a path counts. Objects of unknown classes yield nothing.
    """
    if isinstance(value, Mapping):
        for key, inner in value.items():
            yield from _fields(f"{name}[{str(key)[:40]!r}]", inner)
    elif isinstance(value, str | os.PathLike):
        text = os.fsdecode(value)
        if os.path.exists(text) or text.startswith(os.sep):  # noqa: PTH110  # It accepts strings of any length.
            text = text.rpartition(os.sep)[2]  # The directory may differ between machines.
        yield name, zlib.crc32(text.encode(errors="replace"))
    elif isinstance(value, tuple) or (isinstance(value, list) and not _has_only_numbers(value)):
        for index, inner in enumerate(value[:MAX_DESCRIBED_FIELDS]):
            yield from _fields(f"{name}[{index}]", inner)
    elif isinstance(value, torch.Tensor):
        if has_elements(value) and not value.is_nested:
            value = value.detach().cpu()
            yield from _fields(name, (value.float() if value.is_floating_point() else value).numpy())
    elif isinstance(value, int | float | list) or hasattr(value, "__array_interface__"):  # Pillow's images have it.
        array = np.asarray(value)
        if array.dtype.kind == "f" or (array.dtype == np.uint8 and array.ndim > 1):
            magnitudes = np.abs(array[np.isfinite(array)])
            yield name, float(f"{magnitudes.sum(dtype=np.float64) / max(magnitudes.size, 1):.6g}")
        elif array.dtype.kind in "biu":
            yield name, zlib.crc32(array.astype("<i8").tobytes())


def _has_only_numbers(values: Sequence[Any]) -> bool:
    """Return whether every item is a Python or NumPy number. That is True for an empty sequence."""
    return all(isinstance(value, int | float | np.number) for value in values)
