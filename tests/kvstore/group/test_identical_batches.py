"""Which pushes get fingerprints, what they cost on a device, and which workers count as identical."""

from __future__ import annotations

import numpy as np
import pytest

from kvstore.compression.copies import LazyDifference
from kvstore.group.fingerprints import ATTEMPTS, KEYS, PushFingerprinter
from kvstore.group.identical_batches import describe_identical
from kvstore.values.dtypes import DTYPES

NOISE = np.random.default_rng(0).standard_normal(100_000).astype(np.float32)


def published(*rounds):
    found = []
    watch = PushFingerprinter(found.append)
    for number, flat in enumerate(rounds, 1):
        watch.observe([("w", number, flat)])
    return found


@pytest.mark.parametrize(
    "form", [lambda x: x, lambda x: x.astype(DTYPES["bfloat16"]), lambda x: LazyDifference(x, np.zeros_like(x))]
)
def test_fingerprints_differ_if_any_element_does(form):
    other = NOISE.copy()
    other[1] += 100
    first, same, different = (published(*[form(x)] * 5) for x in (NOISE, NOISE.copy(), other))
    assert first == same != different and [list(found) for found in first] == [["'w'@1", "'w'@2"]]


@pytest.mark.parametrize(
    "flat", [np.zeros(99), np.ones(99), np.full(99, 0.1), np.arange(99.0), np.arange(99), NOISE[:3], NOISE * np.nan]
)
def test_constants_and_counters_get_none(flat):
    assert published(*[flat] * 10) == []


def test_zeros_of_a_warm_up_are_skipped_for_a_few_rounds():
    zeros = np.zeros_like(NOISE)
    assert [list(found) for found in published(zeros, NOISE, NOISE, NOISE)] == [["'w'@3", "'w'@4"]]
    assert published(*[zeros, zeros] * ATTEMPTS, NOISE, NOISE) == []


def test_a_model_of_many_keys_is_published_in_its_second_round_unless_stopped():
    found = []
    watch, stopped = PushFingerprinter(found.append), PushFingerprinter(found.append)
    stopped.stop()
    for each in (watch, stopped):
        each.observe((key, number, NOISE) for number in (1, 2) for key in range(3 * KEYS))
    assert [len(fingerprints) for fingerprints in found] == [2 * KEYS]


def test_a_key_that_is_pushed_once_is_not_waited_for():
    found = []
    PushFingerprinter(found.append).observe([("once", 1, NOISE), *(("w", number, NOISE) for number in range(1, 9))])
    assert [list(fingerprints) for fingerprints in found] == [["'once'@1", "'w'@1", "'w'@2"]]


A, B, C, D = NOISE.reshape(4, -1)


@pytest.mark.parametrize(
    ("one", "other", "warns"),
    [
        pytest.param([A, B], [A, B], True, id="same batches"),
        pytest.param([A, B], [A + 1e-6 * C, B + 1e-6 * D], True, id="rounding of a GPU"),
        pytest.param([A, B], [C, D], False, id="own batches"),
        pytest.param([A, B], [A, C], False, id="one dummy batch"),
        pytest.param([A, A], [A, A], False, id="constant in time"),
        pytest.param([A, A + 1e-5 * B], [A, A + 1e-5 * B], True, id="weights after the same small step"),
        pytest.param([A, A + 1e-5 * B], [A, A + 1e-5 * C], False, id="weights after different small steps"),
    ],
)
def test_which_workers_are_identical(one, other, warns):
    warning = describe_identical({0: published(*one)[0], 3: published(*other)[0]})
    assert warning.startswith("workers 0, 3 sent identical updates") == warns
    assert ("share_data=True" in warning) == warns


def test_fingerprints_of_different_lengths_do_not_match():
    assert describe_identical({0: {"w@1": [0.5], "w@2": [1.5]}, 1: {"w@1": [0.5], "w@2": []}}) == ""


@pytest.mark.gpu
def test_the_host_waits_for_a_device_once():
    torch = pytest.importorskip("torch")
    from tests.cuda.machines import need_counters
    from tests.cuda.operators import Operators, like_mps

    need_counters()
    tensors = [tensor.cuda() for tensor in (torch.zeros(500), torch.randn(50_000), torch.randn(500).bfloat16())]
    found = []
    watch = PushFingerprinter(found.append)
    with like_mps(), Operators() as operators:
        for number in range(1, 9):
            for key, tensor in enumerate(tensors):
                watch.observe([(key, number, tensor)])
    assert [list(fingerprints) for fingerprints in found] == [["1@1", "1@2", "2@1", "2@2"]]
    assert operators.nonzero("waits") == [1]
    assert sum(operators.nonzero("bytes_to_host")) < 10_000


def test_a_pseudo_gradient_gets_a_fingerprint_whatever_its_shape():
    def of_shape(values, shape):
        return published(*[LazyDifference(values.reshape(shape), np.zeros(shape, np.float32))] * 2)

    assert of_shape(NOISE[:1], ()) == []
    assert of_shape(NOISE, (2, 50_000)) == of_shape(NOISE, NOISE.shape) != []
