"""Ranks find the name of their own attempt in a store that has outlived earlier ones."""

from __future__ import annotations

import threading
from collections import Counter

import pytest

from kvstore.errors import JoinError
from kvstore.launchers.attempt import attempt_name


class Store:
    def __init__(self):
        self.values, self.counts, self.lock = {}, Counter(), threading.Lock()

    def add(self, key, amount):
        with self.lock:
            self.counts[key] += amount
            return self.counts[key]

    def set(self, key, value):
        self.values[key] = value.encode()

    def get(self, key):
        return self.values[key]

    def check(self, keys):
        return all(key in self.values for key in keys)


def run_attempt(store, size):
    (name,) = {attempt_name(store, "it", rank, size, 60.0) for rank in range(size)}
    for thread in threading.enumerate():
        if thread.name == "gradkv-attempt":
            thread.join(60)
            assert not thread.is_alive()
    return name


def test_each_attempt_has_its_own_name():
    store = Store()
    assert len({run_attempt(store, size) for size in (3, 3, 2, 1)}) == 4


def test_a_rank_that_comes_before_rank_0_does_not_take_the_former_name():
    store = Store()
    former = run_attempt(store, 2)
    with pytest.raises(JoinError, match=r"rank 0 did not call it within 0 s.*KVSTORE_JOIN_TIMEOUT"):
        attempt_name(store, "it", 1, 2, 0.0)
    assert run_attempt(store, 2) != former
