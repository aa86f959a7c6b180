"""Which pushes get fingerprints, and what they cost on a device."""

from __future__ import annotations

import subprocess

import numpy as np
import pytest

from kvstore.compression.copies import LazyDifference
from kvstore.values.dtypes import DTYPES
from kvstore.values.fingerprints import ATTEMPTS, KEYS, FirstPushes
from tests.simulator.pretend_support import skip_without_pretend_device

NOISE = np.random.default_rng(0).standard_normal(100_000).astype(np.float32)


def published(*rounds):
    found = []
    watch = FirstPushes(found.append)
    for number, flat in enumerate(rounds, 1):
        watch.observe([("w", number, flat)])
    return found


@pytest.mark.parametrize(
    "form", [lambda x: x, lambda x: x.astype(DTYPES["bfloat16"]), lambda x: LazyDifference(x, np.zeros_like(x))]
)
def test_fingerprints_differ_if_any_element_does(form):
    other = NOISE.copy()
    other[1] += 100  # not in the sample
    first, same, different = (published(*[form(x)] * 5) for x in (NOISE, NOISE.copy(), other))
    assert first == same != different and [list(found) for found in first] == [["'w'@1"]]


@pytest.mark.parametrize(
    "flat", [np.zeros(99), np.ones(99), np.full(99, 0.1), np.arange(99.0), np.arange(99), NOISE[:3], NOISE * np.nan]
)
def test_constants_and_counters_get_none(flat):
    assert published(*[flat] * 10) == []


def test_zeros_of_a_warm_up_are_skipped_for_a_few_rounds():
    zeros = np.zeros_like(NOISE)
    assert [list(found) for found in published(zeros, NOISE, NOISE)] == [["'w'@2"]]
    assert published(*[zeros] * ATTEMPTS, NOISE, NOISE) == []


def test_a_model_of_many_keys_is_published_in_its_first_round_unless_stopped():
    found = []
    watch, stopped = FirstPushes(found.append), FirstPushes(found.append)
    stopped.stop()
    for each in (watch, stopped):
        each.observe((key, 1, NOISE) for key in range(3 * KEYS))
    assert [len(fingerprints) for fingerprints in found] == [KEYS]


ON_DEVICE = """
import torch
from kvstore.values.fingerprints import FirstPushes
from tests.simulator import pretend

device, found = pretend.install(), []
tensors = [torch.zeros(500), torch.randn(50_000), torch.randn(500).bfloat16()]
tensors = [tensor.to(device) for tensor in tensors]
watch = FirstPushes(found.append)
with pretend.like_mps(), pretend.counting() as counts:
    for number in range(1, 9):
        for key, tensor in enumerate(tensors):
            watch.observe([(key, number, tensor)])
assert [list(fingerprints) for fingerprints in found] == [["1@1", "2@1"]], found
assert counts.syncs == 1 and counts.bytes_to_host < 10_000, counts
"""


def test_the_host_waits_for_a_device_once(preloaded, tmp_path, pytestconfig):
    skip_without_pretend_device()
    (tmp_path / "program.py").write_text(f"import sys; sys.path.insert(0, {str(pytestconfig.rootpath)!r})\n{ON_DEVICE}")
    done = subprocess.run([*preloaded, tmp_path / "program.py"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_a_pseudo_gradient_is_sampled_whatever_its_shape():
    def of_shape(values, shape):
        return published(*[LazyDifference(values.reshape(shape), np.zeros(shape, np.float32))] * 2)

    assert of_shape(NOISE[:1], ()) == []
    assert of_shape(NOISE, (2, 50_000)) == of_shape(NOISE, NOISE.shape) != []
