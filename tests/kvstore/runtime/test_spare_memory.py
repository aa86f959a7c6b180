"""The limit on memory for copies that only make a process faster."""

from __future__ import annotations

import pytest

from kvstore.runtime.spare_memory import SpareMemory

MB = 1 << 20


@pytest.mark.parametrize("count", [1, 8, 32])
def test_processes_of_one_host_leave_memory_free(count):
    total = 8000 * MB
    processes, kept = [], []

    def free():
        return total - sum(process.used for process in processes)

    processes += [SpareMemory(free, clock=lambda: 0.0) for _ in range(count)]
    while granted := [found for process in processes if (found := process.reserve(MB))]:
        kept += granted
    assert total / 20 < free() < 0.85 * total
    assert all(process.used <= free() / 4 + 150 * MB for process in processes)


def test_a_reservation_ends_with_its_object():
    memory = SpareMemory(lambda: 400)
    reservation = memory.reserve(100)
    assert reservation is not None and memory.reserve(1) is None
    del reservation
    assert memory.reserve(100) is not None


def test_the_host_is_asked_at_most_once_a_second():
    looks, now = [], [0.0]
    memory = SpareMemory(lambda: looks.append(now[0]) or 1e12, lambda: now[0])
    for step in range(25):
        now[0] = step / 8
        memory.reserve(MB)
    assert looks == [0, 1, 2, 3]
