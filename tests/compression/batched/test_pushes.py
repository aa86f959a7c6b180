"""Pushes that are encoded on the tensors' device, against those that are encoded on the host."""

import ml_dtypes
import numpy as np
import pytest

torch = pytest.importorskip("torch")

from kvstore.compression.batched import pushes  # noqa: E402
from kvstore.compression.batched.pushes import TensorGradient, prepare_on_device  # noqa: E402
from kvstore.compression.codec import CHUNK_ELEMENTS  # noqa: E402
from kvstore.compression.kernels.torch.tensors import has_float64  # noqa: E402
from kvstore.compression.policy import for_pseudo_gradients  # noqa: E402
from kvstore.compression.registry import parse_params  # noqa: E402
from tests.compression.batched import buckets  # noqa: E402
from tests.compression.batched.buckets import SETTINGS, Sender, bits, gradients, tensor  # noqa: E402

pytestmark = pytest.mark.slow


def prepare(sender, arrays, device, round=1):
    pairs = zip(sender.encoders, arrays, strict=True)
    return prepare_on_device([TensorGradient(e, tensor(array, device), sender.params, round) for e, array in pairs])


def push(sender, arrays, device, round=1):
    """Encode as a store does. Return the chunks, and the keys that were encoded on the device."""
    done = prepare(sender, arrays, device, round)
    pairs = zip(sender.encoders, arrays, strict=True)
    prepared = [done.get(e.key) or e.prepare(array, sender.params, round) for e, array in pairs]
    return [chunk for each in prepared for chunk in each.encoder.encode(each)], set(done)


def described(chunks):
    return [(c.index, c.offset, c.n, c.codec, c.raw_nbytes, c.payload.meta, bits(c.payload.data)) for c in chunks]


def states(sender):
    return [{name: bits(array) for name, array in e.state().items()} for e in sender.encoders]


@pytest.fixture
def exact(device):
    if not has_float64(device):
        pytest.skip("without float64 the bytes differ from the host's")
    return device


@pytest.mark.parametrize("dtype", [np.float32, ml_dtypes.bfloat16])
@pytest.mark.parametrize("name", ["auto", "2bit", "eden-feedback"])
def test_chunks_states_and_statistics_are_the_hosts(name, dtype, exact, rng, monkeypatch):
    monkeypatch.setattr(pushes, "SLAB", 30_000)
    ours, theirs = (Sender({**SETTINGS[name], "warmup_rounds": 1}, gradients(rng, dtype), rank=1) for _ in range(2))
    for round in range(1, 5):
        arrays = gradients(rng, dtype)
        chunks, on_device = push(ours, arrays, exact, round)
        assert on_device == {e.key for e in ours.encoders if e.n and round > 1}
        assert described(chunks) == described(theirs.encode(arrays, round))
        assert states(ours) == states(theirs)
        for one, other in zip(ours.encoders, theirs.encoders, strict=True):
            assert vars(one.sent) == vars(other.sent)
            assert one.residual is None or not one.n or abs(one.residual).max() <= one.bound
            if round == 2:  # as when a checkpoint is loaded
                one.load_state(one.state())


@pytest.mark.parametrize("dtype", [np.float32, np.float16, ml_dtypes.bfloat16])
def test_decorrelated_chunks_are_the_hosts(dtype, exact, rng):
    low_rank = [rng.standard_normal((rows, 3)) @ rng.standard_normal((3, 8192 // rows)) for rows in (16, 16, 512)]
    arrays = gradients(rng, dtype) + [array.astype(dtype) for array in low_rank]
    ours, theirs = Sender("auto", arrays), Sender("auto", arrays)
    ours.params = theirs.params = for_pseudo_gradients(ours.params)
    chunks, on_device = push(ours, arrays, exact)
    assert on_device == {e.key for e in ours.encoders if e.n}
    assert described(chunks) == described(theirs.encode(arrays))


def test_chunks_of_several_blocks_are_decorrelated_as_on_the_host(exact, rng, monkeypatch):
    monkeypatch.setattr(buckets, "CHUNK", CHUNK_ELEMENTS)
    arrays = [rng.standard_normal(shape, np.float32) for shape in [(259, 300), (700, 400), (300, 259)]]
    ours, theirs = Sender("auto", arrays), Sender("auto", arrays)
    ours.params = theirs.params = for_pseudo_gradients(ours.params)
    chunks, on_device = push(ours, arrays, exact)
    assert len(on_device) == 3
    assert described(chunks) == described(theirs.encode(arrays))

    arrays[0][5, 5] = np.nan
    assert not prepare(ours, arrays, exact, round=2)


def test_preparing_changes_nothing_and_non_finite_values_are_left_to_the_host(exact, rng):
    setting = {"type": "2bit", "on_nonfinite": "propagate"}
    arrays = gradients(rng, extremes=False)[:2]
    broken = [arrays[0], np.where(np.arange(768) == 5, np.float32(np.nan), arrays[1])]
    ours, theirs = Sender(setting, arrays), Sender(setting, arrays)
    for round, values in enumerate([arrays, broken, arrays], 1):
        prepare(ours, arrays, exact, round)  # as in a call that is then refused
        chunks, on_device = push(ours, values, exact, round)
        assert len(on_device) == (0 if values is broken else 2)
        assert described(chunks) == described(theirs.encode(values, round))
        assert states(ours) == states(theirs)


def test_a_sum_with_the_residual_that_would_overflow_is_left_to_the_host(device):
    arrays = [np.full(100, 3e38, np.float32)]
    sender = Sender(SETTINGS["2bit-fixed"], arrays)
    assert push(sender, arrays, device)[1]
    assert not prepare(sender, arrays, device, round=2)


@pytest.mark.parametrize("setting", [{"type": "eden"}, {"type": "topk"}, {"type": "2bit", "momentum": 0.9}])
def test_the_host_takes_over_the_residual_when_the_setting_changes(setting, exact, rng):
    arrays = gradients(rng, extremes=False)[:2]
    ours, theirs = Sender(SETTINGS["2bit"], arrays), Sender(SETTINGS["2bit"], arrays)
    assert described(push(ours, arrays, exact)[0]) == described(theirs.encode(arrays))
    ours.params = theirs.params = parse_params(setting)
    chunks, on_device = push(ours, arrays, exact, round=2)
    assert not on_device
    assert described(chunks) == described(theirs.encode(arrays, round=2))
