"""Runs `Batch` on the pretend device. Prints the operations of each codec, and fails if they exceed their limits."""
# ruff: noqa: T201

import numpy as np
import torch

from kvstore.compression.batched.batch import Batch
from kvstore.compression.codec import Context
from kvstore.compression.kernels.torch.tensors import has_float64
from kvstore.compression.registry import parse_params
from tests.compression.batched import buckets
from tests.compression.batched.buckets import SETTINGS
from tests.simulator import pretend

MAIN = ("auto", "eden", "2bit")
LAYER = [(96, 200), (96,), (200, 96), (200,), (70, 70)]
LIMITS = {"auto": (84, 60), "auto-4": (94, 61), "eden": (60, 60), "2bit": (60, 60), "2bit-fixed": (60, 60)}
"""The most operations that a bucket may take to encode and to decode."""


def count(name, layers, device, rng, zero_rows=False):
    """Return what encoding and decoding a bucket of this many layers does with the device."""
    contexts = [Context(i, int(np.prod(shape)), shape=shape) for i, shape in enumerate(LAYER * layers)]
    batch = Batch([(parse_params(SETTINGS[name]), ctx) for ctx in contexts], device)
    values = rng.standard_normal(batch.n, np.float32)
    values[: 400 * zero_rows] = 0
    flat = torch.from_numpy(values).to(device)
    residual = torch.zeros_like(flat) if batch.feedback else None
    with pretend.counting() as encoding:
        encoded = batch.encode(flat, contexts, residual)
    with pretend.counting() as decoding:
        batch.decode(encoded.data, contexts, flat, encoded.sizes)
    rows = sum(ctx.shape[0] for ctx in contexts if len(ctx.shape) == 2)
    for counts in (encoding, decoding):
        assert [crossing.nbytes for crossing in counts.to_host] == ([rows] if name.startswith("auto") else [])
        assert counts.syncs == len(counts.crossings)  # none by `item` or the like
        assert zero_rows or (len(counts.to_device) <= 1 and counts.bytes_to_device <= batch.n / 6)
        assert counts.largest <= 12 * batch.n
    return encoding.operations.total(), decoding.operations.total()


def main():
    device, rng = pretend.install(), np.random.default_rng(0)
    print("operations per bucket (encode, decode)")
    for name, limits in LIMITS.items():
        few, many = count(name, 1, device, rng), count(name, 8, device, rng)
        print(f"{name}: {few} for {len(LAYER)} tensors, {many} for {8 * len(LAYER)}")
        assert few == many
        assert all(found <= limit for found, limit in zip(many, limits, strict=True))
    print("auto with all-zero rows:", count("auto", 1, device, rng, zero_rows=True))
    for name in MAIN:
        buckets.check_equals_host(SETTINGS[name], device, rng, rounds=1)
    has_float64.cache_clear()
    with pretend.like_mps():
        for name in MAIN:
            print(f"{name} without float64: {count(name, 1, device, rng)}")
            buckets.check_close_to_host(SETTINGS[name], device, rng)


if __name__ == "__main__":
    main()
