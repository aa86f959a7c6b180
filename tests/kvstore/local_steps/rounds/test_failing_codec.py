"""An exception while one rank encodes a round: all progress arrives, and none arrives twice."""

from contextlib import suppress
from unittest.mock import patch

import numpy as np
import pytest

import kvstore
from kvstore.compression.codecs.sparse import Ef21, TopK
from kvstore.compression.concatenated import BucketEncoder
from kvstore.compression.encoder import KeyEncoder
from kvstore.local.key import LocalKey
from tests.kvstore.conftest import make_job

__all__ = ["make_job"]

pytestmark = pytest.mark.slow

TOP_K = {"type": "topk", "ratio": 0.25, "min_elements": 0}
UPDATE = np.linspace(1, 2, 512, dtype="f4")


def fail_if(monkeypatch, owner, method, condition):
    original = getattr(owner, method)

    def failing(*arguments):
        if condition(*arguments):
            raise MemoryError("none is left")
        return original(*arguments)

    monkeypatch.setattr(owner, method, failing)


def in_chunk(key, chunk):
    def condition(*arguments):
        ctx = arguments[-1]
        return (ctx.rank, ctx.round, ctx.key, ctx.chunk) == (0, 2, key, chunk)

    return condition


def train(store, codec, delay=0, update=UPDATE):
    """Return the steps that raised, and the weights. Six steps move them, and the others empty the residuals."""
    weights = {key: np.zeros(512, "f4") for key in "ab"}
    local = kvstore.LocalSteps(store, weights, 2, delay=delay, outer_lr=1, outer_momentum=0, compression_params=codec)
    failed_at = []
    for step in range(1, 21):
        for array in weights.values():
            array += (step <= 6) * (1 + 2 * store.rank) * update
        try:
            local.step(weights)
        except kvstore.KVStoreError:
            failed_at.append(step)
    local.finish(weights)
    return failed_at, np.stack([*weights.values()])


def check_job(make_job, codec, delay, failed_at):
    first, second = make_job(2, 2, chunk_elements=256).parallel(lambda store: train(store, codec, delay))
    assert first[0] == second[0] == failed_at
    np.testing.assert_array_equal(first[1], second[1])
    np.testing.assert_allclose(first[1] / UPDATE, 12, rtol=1e-5)


@pytest.mark.parametrize("delay", [0, 1])
def test_a_chunk_whose_codec_raises_is_sent_uncompressed_with_its_residual(make_job, monkeypatch, caplog, delay):
    caplog.set_level("INFO", "kvstore")
    fail_if(monkeypatch, TopK, "send", in_chunk("b", 1))
    check_job(make_job, TOP_K, delay, failed_at=[])
    assert caplog.text.count("the codec topk raised MemoryError('none is left')") == 1


@pytest.mark.parametrize("delay", [0, 1])
@pytest.mark.parametrize("place", [("a", 0), ("a", 1), ("b", 1)])
def test_if_it_cannot_be_sent_at_all_the_next_round_sends_the_rest(make_job, monkeypatch, place, delay):
    fail_if(monkeypatch, KeyEncoder, "_encode_chunk", in_chunk(*place))
    check_job(make_job, None, delay, failed_at=[4 + delay])


@pytest.mark.parametrize("delay", [0, 1])
def test_a_failure_before_the_first_chunk_keeps_the_ranks_in_the_same_round(make_job, monkeypatch, delay):
    """That is where a GPU encodes."""
    fail_if(monkeypatch, KeyEncoder, "prepare", lambda encoder, _, params, round: (encoder.rank, round) == (0, 2))
    check_job(make_job, None, delay, failed_at=[4 + delay])


@pytest.mark.parametrize("delay", [0, 1])
def test_the_push_after_an_aborted_round_counts_the_steps_of_both(make_job, monkeypatch, delay):
    """The servers weigh each push by its steps."""
    fail_if(monkeypatch, KeyEncoder, "_encode_chunk", in_chunk("a", 0))

    def counted_steps(store):
        weights = {"a": np.zeros(512, "f4")}
        local = kvstore.LocalSteps(store, weights, 2, delay=delay, auto_scale=True, compression_params=None)
        with patch.object(store, "pushpull_async", wraps=store.pushpull_async) as pushpull:
            for _ in range(8):
                weights["a"] += UPDATE
                with suppress(kvstore.KVStoreError):
                    local.step(weights)
        local.finish(weights)
        return [call.args[1][0].work.steps for call in pushpull.call_args_list]

    assert make_job(2).parallel(counted_steps) == [[2, 2, 4, 2]] * 2


def test_increments_have_no_uncompressed_form(make_job, monkeypatch):
    fail_if(monkeypatch, Ef21, "encode", in_chunk("b", 0))
    codec = TOP_K | {"type": "ef21"}
    update = UPDATE * (np.arange(512) % 8 == 0)  # so sparse that the codec is exact
    for failed_at, weights in make_job(2).parallel(lambda store: train(store, codec, update=update)):
        assert failed_at == [4]
        np.testing.assert_allclose(weights, [12 * update] * 2, rtol=1e-5)


@pytest.mark.parametrize(
    ("codec", "owner", "method", "expected"),
    [(TOP_K, TopK, "send", []), (TOP_K | {"type": "ef21"}, Ef21, "encode", [4])],
)
def test_a_local_store(monkeypatch, codec, owner, method, expected):
    fail_if(monkeypatch, owner, method, in_chunk("b", 0))
    update = UPDATE * (np.arange(512) % 8 == 0)
    with kvstore.create("device") as store:
        failed_at, weights = train(store, codec, update=update)
    assert failed_at == expected
    np.testing.assert_allclose(weights, [6 * update] * 2, rtol=1e-5)


def test_plain_pushes_keep_their_error_feedback(make_job, monkeypatch):
    fail_if(monkeypatch, TopK, "send", in_chunk("a", 1))

    def total(store):
        store.set_gradient_compression(TOP_K)
        store.init("a", 0 * UPDATE)
        return sum(store.pushpull("a", (step < 3) * UPDATE) for step in range(8))

    for result in make_job(2, 2, chunk_elements=256).parallel(total):
        np.testing.assert_allclose(result, 6 * UPDATE, rtol=1e-5)


@pytest.mark.parametrize("delay", [0, 1])
def test_compressed_pulls_stay_equal_after_a_round_that_was_applied_in_part(make_job, monkeypatch, delay):
    fail_if(monkeypatch, KeyEncoder, "_encode_chunk", in_chunk("b", 1))
    codec = {"type": "auto", "min_elements": 0}
    first, second = make_job(2, 2, chunk_elements=256).parallel(lambda store: train(store, codec, delay))
    assert first[0] == second[0] == [4 + delay]
    np.testing.assert_array_equal(first[1], second[1])
    by_chunk = (first[1] / UPDATE).reshape(4, -1).mean(axis=1)
    np.testing.assert_allclose(by_chunk, 12, atol=1)  # one rank's round is worth at least 1


@pytest.mark.parametrize(
    ("chunk", "owner", "method"),
    [(0, LocalKey, "reduce"), (256, KeyEncoder, "prepare"), (512, BucketEncoder, "prepare")],
)
def test_a_plain_push_raises_the_error_itself_and_can_be_repeated(make_job, monkeypatch, chunk, owner, method):
    store = make_job(chunk_elements=chunk).stores[0] if chunk else kvstore.create("device")
    store.init("w", 0 * UPDATE)
    with monkeypatch.context() as patch, pytest.raises(MemoryError, match="none is left"):
        fail_if(patch, owner, method, lambda *_: True)
        store.push("w", UPDATE)
    np.testing.assert_array_equal(store.pushpull("w", UPDATE), UPDATE)
    assert store.round == 1
