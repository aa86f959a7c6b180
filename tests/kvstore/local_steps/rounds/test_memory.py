"""The arrays that a `LocalSteps` worker allocates beside its model."""

import tracemalloc

import numpy as np
import pytest

import kvstore
from tests.kvstore.conftest import make_job

__all__ = ["make_job"]

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("delay", "models"), [(0, 1), (1, 2)])
def test_a_worker_holds_one_copy_of_the_model_and_one_more_with_a_delay(make_job, monkeypatch, delay, models):
    """Memory is counted at the end of each push, when all that a round needs exists."""
    weights = {"w": np.random.default_rng(0).standard_normal((1024, 1024), np.float32)}
    sizes = []

    def train(store):
        kvstore.LocalSteps(store, {"warm-up": np.ones(10_000, np.float32)}, 2)
        pushpull = store.pushpull_async

        def counted(*given, **named):
            handle = pushpull(*given, **named)
            handle.wait()
            traces = tracemalloc.take_snapshot().traces  # the server has chunks only, which are smaller
            sizes.append(sum(trace.size for trace in traces if trace.size >= 1 << 20))
            return handle

        monkeypatch.setattr(store, "pushpull_async", counted)
        tracemalloc.start()
        try:
            local = kvstore.LocalSteps(store, weights, 2, delay=delay)
            for _ in range(4):
                weights["w"] *= 0.5
                local.step(weights)
        finally:
            tracemalloc.stop()

    make_job(1, 1, chunk_elements=65536).parallel(train)
    assert sizes == [models * weights["w"].nbytes] * 2
