"""The scheduler's warning about workers whose first pushes are identical; on simulated time."""

from __future__ import annotations

import re

import pytest

WEIGHT, BIAS = {"w@1": [0.1], "w@2": [0.2]}, {"b@1": [0.3], "b@2": [0.4]}
A, B = WEIGHT | BIAS, {"w@1": [0.5], "w@2": [0.6]} | BIAS


@pytest.mark.parametrize(
    ("fingerprints", "expected"),
    [
        ([A, A, A, A], ["workers 0, 1, 2, 3"]),
        ([A, B, A, B], ["workers 0, 2; workers 1, 3"]),
        ([A, WEIGHT, {}, B], ["workers 0, 1"]),
        ([A, B, {"w@3": [0.1], "w@4": [0.2]}, {}], []),
    ],
)
def test_identical_workers_are_named_once(make_cluster, caplog, fingerprints, expected):
    cluster = make_cluster(workers=4, servers=1)
    simulator = cluster.simulator
    for _ in range(2):
        for worker, own in zip(cluster.workers, fingerprints, strict=True):
            simulator.machine(worker.name).member.send_fingerprints(own)
        cluster.run_until(lambda until=simulator.now + 15: simulator.now > until)
    assert re.findall(r"(workers \d.*) sent identical updates.*kv\.rank", caplog.text) == expected


def test_a_job_that_ends_before_the_next_heartbeat_is_warned_too(make_cluster, caplog):
    cluster = make_cluster(servers=1)
    for worker in cluster.workers:
        cluster.simulator.machine(worker.name).member.send_fingerprints(A)
        worker.leave()
    cluster.run_until(lambda: cluster.simulator.machine("scheduler").finished)
    assert caplog.text.count("workers 0, 1 sent identical updates") == 1


@pytest.mark.parametrize("other", [A, B], ids=["same batches", "own batches"])
def test_a_training_with_identical_workers_fails(make_cluster, caplog, other):
    cluster = make_cluster(servers=1)
    simulator = cluster.simulator
    members = [simulator.machine(worker.name).member for worker in cluster.workers]
    for member, own in zip(members, (A, other), strict=True):
        member.refuses_identical = True
        member.send_fingerprints(own)
    cluster.run_until(lambda until=simulator.now + 15: simulator.now > until)

    failure = "the job has failed: it lost worker 0, worker 1" if other is A else ""
    assert simulator.machine("scheduler").failure == failure
    assert ("set KVSTORE_ALLOW_SAME_BATCHES=1" in caplog.text) == (other is A)
