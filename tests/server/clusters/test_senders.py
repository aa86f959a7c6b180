"""The outer optimizer averages each element of `sparseloco` pushes over the workers that sent it."""

from __future__ import annotations

import ml_dtypes
import numpy as np
import pytest

SPARSE = {"type": "sparseloco", "ratio": 1 / 32}
PLACES = [0, 1, 2, 3, 64, 65]
"""In two chunks of 64 elements, of which a worker sends two each."""
SENT = [[6, 12, 0, 0, 3, 0], [12, 0, -6, 0, 0, 0], [-6, 3, 0, 0, 0, 0], [0, 0, 0, 0, 0, 0]]
"""By rank. The two levels of a chunk represent them exactly."""


def merged(cluster, dtype=np.float32, uncompressed=()):
    cluster.init("w", np.zeros(128, dtype))
    for worker in reversed(cluster.workers):
        push = np.zeros(128, dtype)
        push[PLACES] = SENT[worker.rank]
        cluster.wait([worker.push("w", push, **({} if worker.rank in uncompressed else SPARSE))])
    values = cluster.pull_all("w")
    assert len({value.tobytes() for value in values}) == 1
    assert not np.delete(values[0], PLACES).any()
    return values[0][PLACES].tolist()


@pytest.mark.parametrize("dtype", [np.float32, np.float64, ml_dtypes.bfloat16])
@pytest.mark.parametrize("servers", [1, 2])
def test_each_element_is_the_mean_of_its_senders(make_cluster, servers, dtype):
    cluster = make_cluster(workers=4, servers=servers)
    cluster.set_optimizer("diloco", learning_rate=1, momentum=0)
    assert merged(cluster, dtype) == [-4, -7.5, 6, 0, -3, 0]


def test_an_uncompressed_push_has_sent_every_element(make_cluster):
    cluster = make_cluster(workers=4, servers=1)
    cluster.set_optimizer("diloco", learning_rate=1, momentum=0)
    assert merged(cluster, uncompressed=[1]) == [-4, -5, 6, 0, -1.5, 0]


def test_sums_and_other_optimizers_count_all_workers(make_cluster):
    assert merged(make_cluster(workers=4, servers=1)) == [12, 15, -6, 0, 3, 0]
    cluster = make_cluster(workers=4, servers=1)
    cluster.set_optimizer("sgd", learning_rate=1)
    assert merged(cluster) == [-12, -15, 6, 0, -3, 0]
    averaging = make_cluster(workers=4, servers=1, average=True)
    assert merged(averaging) == [3, 3.75, -1.5, 0, 0.75, 0]
