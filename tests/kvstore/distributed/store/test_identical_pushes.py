"""A store sends the scheduler fingerprints of its first pushes, unless they are meant to be identical."""

from __future__ import annotations

import numpy as np
import pytest

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("compression", [None, "2bit"])
@pytest.mark.parametrize(("seeds", "expected", "warnings"), [((0, 0), False, 1), ((0, 1), False, 0), ((0, 0), True, 0)])
def test_only_unexpected_identical_pushes_are_reported(make_job, caplog, compression, seeds, expected, warnings):
    def train(kv):
        random = np.random.default_rng(seeds[kv.rank])
        if expected:
            kv.expect_identical_pushes()
        if compression:
            kv.set_gradient_compression({"type": compression})
        kv.init(["steps", "w"], [np.zeros(100, np.float32)] * 2)
        for _ in range(3):
            kv.pushpull(["steps", "w"], [np.ones(100, np.float32), random.standard_normal(100, np.float32)])
        kv.close()

    make_job(2).parallel(train)
    assert caplog.text.count("workers 0, 1 sent identical updates") == warnings
