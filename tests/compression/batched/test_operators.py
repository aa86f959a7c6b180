"""The operators, waits and copies that `Batch` needs for a bucket. `pytest -s` shows the operators."""

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from kvstore.compression.batched.batch import Batch  # noqa: E402
from kvstore.compression.codec import Context  # noqa: E402
from kvstore.compression.kernels.torch.tensors import has_float64  # noqa: E402
from kvstore.compression.registry import parse_params  # noqa: E402
from tests.compression.batched import buckets  # noqa: E402
from tests.compression.batched.buckets import SETTINGS  # noqa: E402
from tests.cuda.machines import need_counters, need_gpus  # noqa: E402
from tests.cuda.operators import Operators, like_mps  # noqa: E402

pytestmark = pytest.mark.gpu

DEVICE = torch.device("cuda", 0)
MAIN = ("auto", "eden", "2bit")
LAYER = [(96, 200), (96,), (200, 96), (200,), (70, 70)]
LIMITS = {"auto": (74, 47), "auto-4": (84, 49), "eden": (45, 27), "2bit": (51, 8), "2bit-fixed": (16, 8)}
"""The most operators that a bucket may take to encode and to decode."""


def count(name, layers, rng, zero_rows=False):
    """Return how many operators launch kernels to encode a bucket of this many layers, and to decode it."""
    need_counters()
    contexts = [Context(i, int(np.prod(shape)), shape=shape) for i, shape in enumerate(LAYER * layers)]
    batch = Batch([(parse_params(SETTINGS[name]), ctx) for ctx in contexts], DEVICE)
    values = rng.standard_normal(batch.n, np.float32)
    values[: 400 * zero_rows] = 0
    flat = torch.from_numpy(values).to(DEVICE)
    residual = torch.zeros_like(flat) if batch.feedback else None
    with Operators() as encoding:
        encoded = batch.encode(flat, contexts, residual)
    with Operators() as decoding:
        batch.decode(encoded.data, contexts, flat, encoded.sizes)
    rows = sum(ctx.shape[0] for ctx in contexts if len(ctx.shape) == 2)
    for operators in (encoding, decoding):
        to_host, to_device = operators.nonzero("bytes_to_host"), operators.nonzero("bytes_to_device")
        assert to_host == ([rows] if name.startswith("auto") else [])
        assert sum(operators.nonzero("waits")) == len(to_host)
        assert zero_rows or (len(to_device) <= 1 and sum(to_device) <= batch.n / 6)
        assert operators.largest <= 12 * batch.n

    on_host, out = encoded.data.cpu(), torch.empty_like(flat)
    with Operators() as from_host:
        batch.decode(on_host, contexts, out, encoded.sizes)
    assert torch.equal(out, flat)
    assert not from_host.nonzero("waits") and not from_host.nonzero("pageable_bytes")

    counts = len(encoding.nonzero("launches")), len(decoding.nonzero("launches"))
    print(f"\n{name}, {len(contexts)} tensors: {counts} operators to encode and decode")  # noqa: T201
    return counts


@pytest.mark.parametrize("name", LIMITS)
def test_a_bucket_takes_few_operators_whatever_its_tensors(name, rng):
    few, many = count(name, 1, rng), count(name, 8, rng)
    assert few == many
    assert all(found <= limit for found, limit in zip(many, LIMITS[name], strict=True))


def test_zero_rows_add_no_wait(rng):
    count("auto", 1, rng, zero_rows=True)


@pytest.mark.parametrize("name", MAIN)
def test_payloads_without_float64_are_close_to_the_hosts(name, rng):
    need_gpus(1)
    with like_mps():
        assert not has_float64(DEVICE)
        buckets.check_close_to_host(SETTINGS[name], DEVICE, rng)


@pytest.mark.parametrize("name", MAIN)
def test_the_lack_of_float64_adds_no_wait(name, rng):
    with like_mps():
        count(name, 1, rng)
