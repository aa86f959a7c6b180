"""Decorrelated pseudo-gradients: a better outer step, no bias, exact zero rows, and a bounded number of extra bytes."""

import itertools

import ml_dtypes
import numpy as np
import pytest

import kvstore
from kvstore.compression.codec import Context, Payload, chunk_length
from kvstore.compression.encoder import KeyEncoder
from kvstore.compression.policy import for_pseudo_gradients
from kvstore.compression.registry import codec_named, make_codec, parse_params
from kvstore.errors import PayloadError
from kvstore.local_steps.outer.default_scaled_merge import scaled_merge
from tests.compression.codecs.test_balanced import AUTO, EDEN_ERROR, sent
from tests.kvstore.conftest import make_job

__all__ = ["make_job"]

DECORRELATED = for_pseudo_gradients(AUTO)
norm = np.linalg.norm


def steep(rng, shape, power=1.5):
    """Return a random matrix whose i-th singular value is i ** -power."""
    rank = min(shape)
    left, right = (np.linalg.qr(rng.standard_normal((size, rank)))[0] for size in shape)
    return ((left * np.arange(1.0, rank + 1) ** -power) @ right.T).astype(np.float32)


def outer_step(pushes):
    step = np.mean(pushes, axis=0, dtype=np.float32).reshape(-1)
    length = chunk_length(step.size)
    for start in range(0, step.size, length):
        scaled_merge(step[start : start + length], pushes[0].shape, start, len(pushes), ())
    return step


def cosine(first, second):
    return np.vdot(first, second) / norm(first) / norm(second)


def squared_error(found, x):
    x = x.astype(np.float64)
    return np.square(found - x).sum() / np.square(x).sum()


@pytest.mark.parametrize(
    "shape", [(4, 576), (576, 4), (16, 576), (576, 16), (64, 576), (576, 64), (384, 1536)], ids=str
)
def test_the_outer_step_is_much_closer_to_that_of_exact_pushes(shape, rng):
    x = steep(rng, shape)
    exact = outer_step([x] * 4)
    plain, decorrelated = (
        cosine(outer_step([sent(x, params, round)[0] for round in range(1, 5)]), exact)
        for params in (AUTO, DECORRELATED)
    )
    assert decorrelated > 0.975
    assert 1 - decorrelated < (1 - plain) / (2 if min(shape) == 4 else 5)


@pytest.mark.slow
def test_a_jobs_step_has_the_direction_and_the_length_of_an_uncompressed_one(make_job, rng):
    """The workers agree in one strong direction, and disagree in the weak ones, as in fine-tuning."""
    common = np.outer(rng.standard_normal(64), rng.standard_normal(576))
    changes = (common + 0.3 * rng.standard_normal((4, 64, 576))).astype(np.float32)

    def step(compression_params):
        def train(store):
            weights = {"w": np.zeros_like(changes[0])}
            local = kvstore.LocalSteps(store, weights, sync_every=1, delay=0, compression_params=compression_params)
            weights["w"] += changes[store.rank]
            return local.finish(local.step(weights))["w"]

        return make_job(4, 1).parallel(train)[0]

    exact, found = step(None), step("auto,pull=bf16")
    assert cosine(found, exact) > 0.93
    assert np.vdot(found, exact) / np.vdot(exact, exact) == pytest.approx(1, abs=0.03)


@pytest.mark.parametrize("bits", [1, 2, 3, 4])
def test_the_declared_error_is_the_measured_one(bits, rng):
    params = for_pseudo_gradients(parse_params({"type": "auto", "bits": bits}))
    x = rng.standard_normal((64, 1024), np.float32)
    declared = make_codec(params).relative_error(Payload(b"", {"bits": bits}))
    assert squared_error(sent(x, params)[0], x) == pytest.approx(declared, rel=0.1)


def test_a_partial_factor_covers_every_group_of_neighbouring_rows(rng):
    """Each of 8 heads has 16 rows that share one direction. Only 32 columns of the factor are sent."""
    heads = rng.standard_normal((8, 16, 1)) * rng.standard_normal((8, 1, 256))
    x = (heads.reshape(128, 256) + 0.03 * rng.standard_normal((128, 256))).astype(np.float32)
    pushes = [sent(x, DECORRELATED, round)[0] for round in range(1, 5)]
    assert cosine(outer_step(pushes), outer_step([x] * 4)) > 0.9


@pytest.mark.parametrize("setting", ["eden", "2bit", "auto,scaled=true"])
def test_other_codecs_and_error_feedback_are_not_decorrelated(setting):
    params = parse_params(setting)
    assert for_pseudo_gradients(params) is params


@pytest.mark.parametrize("shape", [(16, 256), (256, 16), (64, 64)], ids=str)  # the last sends a part of its factor
def test_is_unbiased(shape, rng):
    x = steep(rng, shape)
    errors = np.array([sent(x, DECORRELATED, round)[0] - x for round in range(1, 401)])
    assert np.square(errors.mean(0)).sum() < 1.5 * EDEN_ERROR / 400 * np.square(x).sum()

    # The errors also average out in the singular basis, where the weak directions count as much as the strong ones.
    left, values, right = np.linalg.svd(x, full_matrices=False)
    errors = errors @ right.T / values if shape[0] > shape[1] else left.T @ errors / values[:, None]
    assert np.square(errors.mean(0)).mean() < 1.2 * np.square(errors).mean() / 400


@pytest.mark.parametrize("bits", [1, 2, 4])
@pytest.mark.parametrize("live_share", [1, 0.5, 0.02])
def test_a_rounds_traffic_grows_by_less_than_a_quarter(bits, live_share, rng):
    params = parse_params({"type": "auto", "bits": bits})
    sides = [2, 3, 7, 16, 40, 64, 129, 300]
    shapes = [*itertools.product(sides, sides), (8, 5000), (5000, 8), (700, 400), (64, 32, 3, 3), (2, 150_000), (9000,)]
    for shape in shapes:
        x = rng.standard_normal(shape, np.float32)
        x[rng.random(shape[0]) > live_share] = 0
        push, pull, decorrelated = (sent(x, each)[1] for each in (params, params.pull, for_pseudo_gradients(params)))
        assert decorrelated + pull <= 1.25 * (push + pull), shape
        assert decorrelated * x.size / 8 <= make_codec(for_pseudo_gradients(params)).key_bytes(shape, x.dtype) + 1e-6


def test_an_adapter_of_rank_16_sends_its_whole_factor_in_169_bytes(rng):
    x = rng.standard_normal((16, 2048), np.float32)
    assert (sent(x, DECORRELATED)[1] - sent(x)[1]) * x.size / 8 == 16 * 2 + 16 * 17 // 2 + 1


@pytest.mark.parametrize("shape", [(5000, 130), (16, 768), (768, 16), (300, 1000), (64, 32, 3, 3), (9000, 1)], ids=str)
@pytest.mark.parametrize("zero_share", [0.3, 1])
def test_zero_rows_are_left_out_and_decode_to_exact_zeros(shape, zero_share, rng):
    x = rng.standard_normal(shape, np.float32)
    full_bits = sent(x, DECORRELATED)[1]
    is_zero = rng.random(shape[0]) < zero_share
    x[is_zero] = 0
    found, bits = sent(x, DECORRELATED)
    assert bits < full_bits
    if x.shape[1] > 1:  # A vector's rows are runs of 256 elements.
        assert not found[is_zero].any()
    assert np.square(found - x).sum() <= 1.2 * EDEN_ERROR * np.square(x).sum()


def awkward_matrices(rng):
    """Return matrices, by name, whose factors are singular, extreme, or cover only a part of a chunk."""
    x = steep(rng, (32, 600), 0.5)
    positions = np.linspace(0, 1, 128)
    return {
        "rank one": np.outer(rng.standard_normal(128), rng.standard_normal(1500)),
        "equal rows": np.tile(rng.standard_normal(600), (32, 1)),
        "smooth": np.exp(-np.square(positions[:, None] - positions) * 50) @ rng.standard_normal((128, 1500)),
        "zero columns": x.T * (np.arange(32) % 3 > 0),
        "tiny": x * 1e-35,
        "huge": x * 1e36,
        "rows of all sizes": x * np.logspace(-30, 30, 32)[:, None],
        "partial rows": steep(rng, (210, 1001), 0.5),
        "tiny partial rows": steep(rng, (210, 1001), 0.5) * 1e-30,
        "less than two rows in a chunk": rng.standard_normal((2, 150_000)),
    }


@pytest.mark.parametrize("name", awkward_matrices(np.random.default_rng(0)))
def test_awkward_matrices_keep_edens_error_in_every_line(name, rng):
    x = awkward_matrices(rng)[name].astype(np.float32)
    found = sent(x, DECORRELATED)[0]
    assert squared_error(found, x) < 1.3 * EDEN_ERROR

    axis = int(x.shape[0] <= x.shape[1])
    assert (np.square(found - x).sum(axis) <= 2 * EDEN_ERROR * np.square(x, dtype=np.float64).sum(axis)).all()


@pytest.mark.parametrize("dtype", [np.float16, ml_dtypes.bfloat16, np.float64])
def test_other_dtypes_are_sent_as_their_float32_values(dtype, rng):
    x = steep(rng, (16, 576)).astype(dtype)
    np.testing.assert_array_equal(sent(x, DECORRELATED)[0], sent(x.astype(np.float32), DECORRELATED)[0])


class TestReceivedPayloads:
    CONTEXT = Context("w", 16 * 256, shape=(16, 256))
    FACTOR = slice(-169, -1)

    @pytest.fixture
    def payload(self, rng):
        encoder = KeyEncoder("w", self.CONTEXT.n, np.float32, shape=self.CONTEXT.shape)
        (chunk,) = encoder.encode(encoder.prepare(steep(rng, self.CONTEXT.shape), DECORRELATED))
        return chunk.payload

    def decoded(self, data, meta):
        codec, out = codec_named("balanced"), np.empty(self.CONTEXT.n, np.float32)
        codec.write(codec.open(Payload(data.tobytes(), meta), self.CONTEXT), out)
        return out

    def test_adding_equals_writing(self, payload):
        out = np.ones(self.CONTEXT.n, np.float32)
        codec_named("balanced").decode_add(payload, out, self.CONTEXT)
        np.testing.assert_array_equal(out, 1 + self.decoded(payload.data, payload.meta))

    @pytest.mark.parametrize("columns", [0, 15, 17, 255])
    def test_a_wrong_number_of_columns_is_refused(self, payload, columns):
        payload.data[-1] = columns
        with pytest.raises(PayloadError):
            self.decoded(payload.data, payload.meta)

    @pytest.mark.parametrize("part", [slice(0), slice(-1, None), slice(-169, None), slice(1, None), slice(-1)], ids=str)
    def test_a_truncated_payload_is_refused(self, payload, part):
        with pytest.raises(PayloadError):
            self.decoded(payload.data[part], payload.meta)

    @pytest.mark.parametrize("meta", [{"factors": 0}, {"factors": 2}, {"factors": "1"}, {"columns": 2**61}], ids=str)
    def test_wrong_meta_is_refused(self, payload, meta):
        with pytest.raises(PayloadError):
            self.decoded(payload.data, payload.meta | meta)

    def test_any_factor_decodes_to_finite_values(self, payload, rng):
        for _ in range(20):
            payload.data[self.FACTOR] = rng.integers(0, 256, 168)
            assert np.isfinite(self.decoded(payload.data, payload.meta)).all()
