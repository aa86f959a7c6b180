"""`Batch` against the host's codecs, on CPU tensors and on a GPU."""

import ml_dtypes
import numpy as np
import pytest

torch = pytest.importorskip("torch")

from kvstore.compression.batched import batch as batch_module  # noqa: E402
from kvstore.compression.batched.batch import Batch, all_finite  # noqa: E402
from kvstore.compression.batched.pulls import updates_of  # noqa: E402
from kvstore.compression.codec import Context  # noqa: E402
from kvstore.compression.copies import EncodedDifference  # noqa: E402
from kvstore.compression.kernels.torch.tensors import has_float64  # noqa: E402
from kvstore.compression.registry import codec_named, parse_params  # noqa: E402
from kvstore.errors import ArrayError, NotSupportedError  # noqa: E402
from tests.compression.batched import buckets  # noqa: E402
from tests.compression.batched.buckets import SETTINGS, Sender, bits, flat, gradients  # noqa: E402

pytestmark = pytest.mark.slow

MAIN = ["auto", "eden", "2bit"]


def check(name, device, rng, dtype=np.float32):
    if has_float64(device):
        buckets.check_equals_host(SETTINGS[name], device, rng, dtype)
    else:
        buckets.check_close_to_host(SETTINGS[name], device, rng)


@pytest.mark.parametrize("name", SETTINGS)
def test_payloads_residuals_and_decoded_values_are_the_hosts(name, device, rng):
    check(name, device, rng)


@pytest.mark.parametrize("dtype", [np.float16, ml_dtypes.bfloat16])
@pytest.mark.parametrize("name", MAIN)
def test_half_precision(name, dtype, device, rng):
    check(name, device, rng, dtype)


@pytest.mark.parametrize("name", MAIN)
def test_slabs_change_nothing(name, device, rng, monkeypatch):
    monkeypatch.setattr(batch_module, "SLAB", 8192)
    check(name, device, rng)


@pytest.mark.parametrize("name", MAIN)
def test_autocast_and_matmul_precision_change_nothing(name, device, rng):
    before = torch.get_float32_matmul_precision()
    torch.set_float32_matmul_precision("medium")
    try:
        with torch.autocast(device.type, torch.bfloat16):
            check(name, device, rng)
    finally:
        torch.set_float32_matmul_precision(before)


@pytest.mark.parametrize("name", MAIN)
def test_the_sum_of_several_senders_is_added_in_their_order(name, device, rng):
    data, sizes, senders, expected = [], [], [], np.float32(0)
    for rank in range(3):
        arrays = gradients(rng, extremes=False)
        sender = Sender(SETTINGS[name], arrays, rank)
        batch, values = sender.batch(device), flat(arrays, device)
        encoded = batch.encode(values, sender.contexts(), torch.zeros_like(values))
        expected = expected + buckets.decoded_on_host(batch, encoded, sender.contexts())
        data, sizes, senders = [*data, encoded.data], sizes + encoded.sizes, [*senders, sender.contexts()]
    for dtype in (torch.float32, torch.bfloat16):
        out = torch.empty_like(values, dtype=dtype)
        batch.decode_sum(torch.cat(data), senders, out, sizes)
        assert bits(out) == bits(torch.from_numpy(expected).to(dtype))


def test_codecs_may_be_mixed_and_only_those_with_feedback_leave_a_residual(device, rng):
    contexts = [Context(i, 600, shape=(20, 30)) for i in range(6)]
    params = [parse_params(SETTINGS[name]) for name in MAIN * 2]
    batch, values = Batch(list(zip(params, contexts, strict=True)), device), flat([rng.random(3600, "f4")], device)
    residual = torch.ones_like(values)
    encoded = batch.encode(values, contexts, residual)
    out = buckets.decoded(batch, encoded, contexts)
    assert bits(out) == bits(buckets.decoded_on_host(batch, encoded, contexts))
    unsent = (values + 1 - out).view(2, 3, 600)
    assert unsent.norm(dim=2).max() < 0.5 * (values + 1).view(6, 600).norm(dim=1).min()
    assert torch.equal(residual.view(2, 3, 600)[:, 2], unsent[:, 2])
    assert not residual.view(2, 3, 600)[:, :2].any()


def test_uncompressed_sums_saturate_in_a_narrower_dtype(device):
    contexts = [Context("bias", 4, shape=(4,), dtype=np.dtype(np.float16))]
    batch = Batch([(parse_params(SETTINGS["auto"]), contexts[0])], device)
    encoded = batch.encode(torch.tensor([1e6, -1e6, 0.5, torch.inf], device=device), contexts)
    assert buckets.decoded(batch, encoded, contexts).tolist() == [65504, -65504, 0.5, np.inf]


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
@pytest.mark.parametrize("name", MAIN)
def test_non_finite_values_are_found_and_break_no_call(name, value, device):
    values, contexts = torch.full((9000,), 3e38, device=device), [Context("w", 9000, shape=(90, 100))]
    assert all_finite(values)
    values[4321] = value
    assert not all_finite(values)
    batch = Batch([(parse_params(SETTINGS[name]), contexts[0])], device)
    encoded = batch.encode(values, contexts, torch.zeros_like(values))
    assert len(buckets.decoded(batch, encoded, contexts)) == 9000


def test_wrong_arguments_are_refused():
    ctx, params = Context("w", 100), parse_params({"type": "2bit"})
    with pytest.raises(NotSupportedError, match="key 'w': topk"):
        Batch([(parse_params({"type": "topk"}), ctx)], "cpu")
    batch = Batch([(params, ctx)], "cpu")
    with pytest.raises(ArrayError, match="no residual"):
        batch.encode(torch.zeros(100), [ctx])
    with pytest.raises(ArrayError, match=r"shape \(99,\)"):
        batch.encode(torch.zeros(99), [ctx], torch.zeros(100))
    with pytest.raises(ArrayError, match=r"shape \(31,\).*\(32,\)"):
        batch.decode(torch.zeros(31, dtype=torch.uint8), [ctx], torch.zeros(100))


def test_a_batch_without_elements():
    batch = Batch([], "cpu")
    encoded = batch.encode(torch.zeros(0), [])
    batch.decode_sum(encoded.data, [[], []], torch.zeros(0))
    batch.decode(encoded.data, [], torch.zeros(0))
    assert (len(encoded.data), encoded.sizes) == (0, [])
    assert all_finite(torch.zeros(0))


@pytest.mark.parametrize(
    ("codec", "shape", "on_device"),
    [("balanced", (20, 30), True), ("fp16", (20, 30), False), ("balanced", (2, 2), False)],
)
def test_pulls_of_other_codecs_and_of_tiny_chunks_are_left_to_the_host(codec, shape, on_device, rng):
    copy = torch.zeros(shape)
    ctx = Context("w", copy.numel(), shape=shape)
    payload, _ = codec_named(codec).encode(rng.random(ctx.n, "f4"), None, ctx)
    assert (updates_of(copy, [EncodedDifference(codec, payload, ctx)]) is not None) == on_device
