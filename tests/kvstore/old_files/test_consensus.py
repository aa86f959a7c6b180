"""`run_on_all_ranks` gives every process all results, or an error, through one group or nested ones."""

from __future__ import annotations

import threading

import pytest

from kvstore.checkpoint.consensus import all_gather_exchange, run_on_all_ranks
from kvstore.errors import CheckpointError, KVStoreError

pytestmark = pytest.mark.slow


class Group:
    """An all-gather among threads."""

    def __init__(self, size):
        self._parts, self._barrier = [None] * size, threading.Barrier(size, timeout=30)

    def exchange(self, position):
        def all_gather(data):
            self._parts[position] = data
            self._barrier.wait()
            parts = list(self._parts)
            self._barrier.wait()
            return parts

        return all_gather_exchange(all_gather)


def test_every_process_gets_all_results(make_job):
    group = Group(2)
    results = make_job(2).parallel(lambda kv: run_on_all_ranks(lambda: {"rank": kv.rank}, group.exchange(kv.rank)))
    assert results == [[{"rank": 0}, {"rank": 1}]] * 2


def test_workers_whose_results_differ_all_raise(make_job):
    def work(kv):
        with pytest.raises(CheckpointError, match=r"(?s)^not loaded: .*file 0.*file 1"):
            run_on_all_ranks(lambda: f"file {kv.rank}", kv.checkpoints.agreement("load", "not loaded"))

    make_job(2).parallel(work)


def test_the_error_of_a_follower_reaches_the_follower_of_another_replica(make_job):
    errors = {}

    def process(replica, position, group, *between):
        def action():
            if (replica, position) == (1, 1):
                raise OSError("disk full")

        try:
            run_on_all_ranks(action, group.exchange(position), *between, group.exchange(position))
        except Exception as error:
            errors[replica, position] = error

    def work(kv):
        group = Group(2)
        follower = threading.Thread(target=process, args=(kv.rank, 1, group))
        follower.start()
        process(kv.rank, 0, group, kv.checkpoints.agreement("save", "not saved"))
        follower.join()

    make_job(2).parallel(work)
    assert len(errors) == 4 and all("disk full" in str(error) for error in errors.values())
    assert isinstance(errors[1, 1], OSError) and isinstance(errors[1, 0], KVStoreError)
    assert isinstance(errors[0, 1], CheckpointError) and str(errors[0, 1]).startswith("not saved: ")
