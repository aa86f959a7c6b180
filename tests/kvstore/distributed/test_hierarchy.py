"""The sum within a machine when its sockets or its waits fail. Ranks 0 and 1 share a machine."""

import errno
import os
import socket
from unittest.mock import Mock

import numpy as np
import pytest

from kvstore.distributed.group import StoreGroup
from kvstore.distributed.hierarchy import peers
from kvstore.distributed.hierarchy.sum_within_machine import MachineReducer, find_peers
from kvstore.errors import JoinError, KVStoreError, OperationTimeoutError
from kvstore.shared_types import Failure
from kvstore.values.machine_sum import MachineSum

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not hasattr(socket, "SO_PEERCRED"), reason="needs Linux")]
ONES = np.ones(100, np.float32)


@pytest.fixture
def job(make_job):
    job = make_job(3)
    job.parallel(lambda kv: kv.init("w", ONES))
    return job


def connect(job):
    return job.parallel(lambda kv: find_peers(kv, "aab"[kv.rank]))


def begin_sum(kv, connections):
    hierarchy = MachineReducer(kv, connections[kv.rank])
    hierarchy.assign({"w": ONES.size})
    return hierarchy, hierarchy.all_reduce({"w": ONES}, {"w": ONES.copy()}, 0, lambda key, total: total)


@pytest.mark.parametrize("obstacle", ["not Linux", "another user", "one direction"])
def test_workers_that_cannot_reach_each_other_send_their_own_gradients(job, monkeypatch, obstacle):
    dial = peers._dial
    if obstacle == "not Linux":
        monkeypatch.delattr(socket, "SO_PEERCRED")
    elif obstacle == "another user":
        monkeypatch.setattr(os, "geteuid", Mock(return_value=os.geteuid() + 1))
    else:
        monkeypatch.setattr(peers, "_dial", lambda name, rank, timeout: dial(name, rank, timeout) if rank else None)
    assert connect(job) == [None] * 3


def test_only_a_failure_of_the_sockets_suggests_to_do_without_them(job, monkeypatch):
    monkeypatch.setattr(StoreGroup, "find_hosts", Mock(side_effect=OperationTimeoutError("rank 2 is missing")))
    with pytest.raises(OperationTimeoutError, match="rank 2 is missing"):
        connect(job)
    monkeypatch.setattr(socket.socket, "listen", Mock(side_effect=OSError(errno.EPERM, "not permitted")))
    with pytest.raises(JoinError, match=r"not permitted\. With hierarchical=False"):
        connect(job)


def test_a_sum_outlasts_a_timeout_but_ctrl_c_aborts_its_round(job, monkeypatch):
    hierarchy, handle = begin_sum(job.stores[0], connections := connect(job))
    with pytest.raises(OperationTimeoutError, match="you can wait again"):
        handle.wait(0)
    monkeypatch.setattr(connections[0], "wait", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        handle.wait()
    hierarchy.advance()
    for waiting in (handle, begin_sum(job.stores[1], connections)[1], job.stores[2].pushpull_async("w", ONES)):
        with pytest.raises(KVStoreError, match="was interrupted"):
            waiting.wait()


def test_an_owner_that_misses_the_result_passes_its_error_on(job):
    _, handle = begin_sum(job.stores[1], connections := connect(job))
    job.stores[2].push("w", ONES)
    job.stores[0].pushpull("w", MachineSum(2 * ONES, 2))
    connections[0].send(1, "w", 1, None, Failure.of(OperationTimeoutError("the owner's pull is late")))
    with pytest.raises(OperationTimeoutError, match="the owner's pull is late"):
        handle.wait()
    connections[0].close(os.getpid())


def test_dgc_clips_a_sum_at_the_total_norm_of_its_gradients(make_job):
    def work(kv):
        kv.set_gradient_compression({"type": "dgc", "clip": 1, "ratio": 1, "warmup_stages": 0, "min_elements": 0})
        kv.init("w", ONES)
        return kv.pushpull("w", MachineSum(ONES, 0 if kv.rank else 2))

    assert np.linalg.norm(make_job(2).parallel(work)[0]) == pytest.approx(2, rel=0.01)
