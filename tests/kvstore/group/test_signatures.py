"""Which initial weights count as a job's own."""

import numpy as np
import pytest

from kvstore.group.signatures import Versions, foreign_keys, signature_of
from kvstore.values.dtypes import DTYPES

SHAPES = {"embedding": (64, 16), "weight": (16, 16), "bias": (16,)}


@pytest.fixture
def rng():
    return np.random.default_rng(0)


def draw(rng, scale=0.02):
    return {key: rng.normal(0, scale, shape).astype(np.float32) for key, shape in SHAPES.items()}


def moved(weights, rng, by=0.002):
    return {key: weights[key] + change for key, change in draw(rng, by).items()}


def foreign(original, script, saved=None, seed=0, is_pretrained=False):
    return foreign_keys(
        [
            Versions(
                key,
                signature_of(original[key], key),
                signature_of(script[key], key, seed),
                saved and signature_of(saved[key], key),
                is_pretrained,
            )
            for key in original
        ]
    )


@pytest.mark.parametrize("dtype", ["bfloat16", "float16", "float32", "float64"])
def test_the_same_values_pass_in_any_precision_and_with_any_seed(rng, dtype):
    original = draw(rng)
    script = {key: value.astype(DTYPES[dtype]) for key, value in original.items()}
    assert foreign(original, script, seed=1) == foreign(script, original, seed=1) == []


@pytest.mark.parametrize("size", [1, 2, 3, 4, 8, 32, 1000])
@pytest.mark.parametrize("dtype", ["bfloat16", "float32"])
def test_another_draw_passes(rng, size, dtype):
    for sample in (rng.standard_normal, rng.random, lambda size: rng.laplace(size=size)):
        for _ in range(50):
            assert foreign(*({"w": sample(size).astype(DTYPES[dtype])} for _ in range(2))) == []


def test_a_draw_with_a_pattern_passes(rng):
    def with_forget_gates():
        return draw(rng) | {"gates": rng.normal(0, 0.02, 64) + np.repeat([0, 1, 0, 0], 16)}

    assert foreign(with_forget_gates(), with_forget_gates()) == []


def test_another_draw_is_foreign_with_another_seed_or_from_a_file(rng):
    assert foreign(draw(rng), draw(rng), seed=1) == [*SHAPES]
    assert foreign(draw(rng), draw(rng), is_pretrained=True) == [*SHAPES]


def test_a_pretrained_model_may_have_new_rows_and_a_new_head(rng):
    original = draw(rng)
    script = original | {"bias": draw(rng)["bias"]}
    script["embedding"] = np.concatenate([original["embedding"][:48], draw(rng)["embedding"][48:]])
    assert foreign(original, script, is_pretrained=True) == []


def test_another_spread_or_constant_is_foreign(rng):
    assert "embedding" in foreign(draw(rng), draw(rng, 0.03))
    assert foreign({"w": np.zeros(2)}, {"w": np.ones(2)}) == ["w"]
    assert foreign({"w": np.zeros(8)}, {"w": rng.normal(size=8)}) == ["w"]


@pytest.mark.parametrize("by", [0.0001, 0.002])
def test_a_fine_tune_of_the_same_base_is_foreign(rng, by):
    base = draw(rng)
    assert "embedding" in foreign(base, moved(base, rng, by), saved=moved(base, rng))
    assert "embedding" in foreign(moved(base, rng, by), base)


def test_the_weights_of_an_earlier_or_a_later_step_pass(rng):
    original = draw(rng)
    earlier = moved(original, rng)
    later = moved(earlier, rng, 0.0015)
    assert foreign(original, earlier, saved=later) == foreign(original, later, saved=earlier) == []
