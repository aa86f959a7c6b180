"""Prefetching must not make reads go back, double the downloads, or let pulls time out on slow links.

Each fault has a small program here, and the random programs find the first two."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import kvstore
from tests.random_programs.checks import Fault, check, report
from tests.random_programs.generator import generate
from tests.random_programs.running import run_program
from tests.random_programs.simulated import SimulatedJobs
from tests.random_programs.threads import serve_over_tcp
from tests.simulator.network import Faults

ONE = np.ones(4, np.float32)


@pytest.fixture
def two_stores():
    """The ranks of a job with the keys 'a', 'b' and 'done'. A test calls both from its own thread, in a fixed order."""

    def join(rank):
        kv = kvstore.create("dist_sync", worker_id=rank, **settings)
        kv.init(["a", "b", "done"], [ONE] * 3)
        return kv

    with serve_over_tcp(2, 1, {}) as settings, ThreadPoolExecutor(2) as pool:
        writer, reader = pool.map(join, range(2))
        with writer, reader:
            yield writer, reader


def test_a_read_does_not_go_back_to_the_value_before_another_ranks_set_value(two_stores):
    writer, reader = two_stores
    reads = []
    for _ in range(5):
        writer.push(["a", "b"], [ONE, ONE])
        for key in "a", "b", "done":
            reader.push(key, ONE)
        reader.pull("a")
        reader.pull(["a"])  # whatever the last call has asked for is answered before this

        writer.pull(["a", "b"])
        writer.set_value("b", 100 * ONE)
        writer.pushpull("done", ONE)

        reader.pull("done")
        reads.append((reader.pull(["b"])[0][0], reader.pull("b")[0]))
    assert reads == [(100, 100)] * 5


def metric_between_the_pulls(kv, arrays):
    for key in range(12):
        kv.push(key, arrays[key])
    kv.pull(0)
    kv.pushpull("loss", arrays["loss"])
    for key in range(1, 12):
        kv.pull(key)


def pull_then_push_with_one_large_key(kv, arrays):
    for key in 0, "large", *range(1, 12):
        kv.pull(key)
        kv.push(key, arrays[key])


@pytest.mark.parametrize("loop", [metric_between_the_pulls, pull_then_push_with_one_large_key])
def test_a_loop_downloads_each_value_once(loop):
    arrays = {key: np.ones(2000, np.float32) for key in range(12)}
    arrays |= {"large": np.ones(300_000, np.float32), "loss": np.ones(1, np.float32)}
    with serve_over_tcp(1, 1, {}) as settings, kvstore.create("dist_sync", **settings) as kv:
        kv.init(arrays)
        for _ in range(10):
            loop(kv, arrays)
        counters = kv.stats()["keys"]
    assert [counters[key]["pulled_bytes"] for key in range(12)] == [10 * 8000] * 12


@pytest.mark.real_clock
def test_a_pull_does_not_time_out_behind_values_that_nobody_asked_for():
    """A key takes 0.05 s on the link, and the timeout is 2 s. All 100 keys would take 5 s."""
    gradients = {key: np.ones(1000, np.float32) for key in range(100)}
    bytes_per_second = 80_000

    def slow_downlink(sender, receiver, size):
        return size / bytes_per_second if sender == "server-0" else 0.0, 0.0

    def pull_in_turn(kv, keys):
        try:
            return [float(kv.pull(key)[0]) for key in keys]
        except kvstore.OperationTimeoutError as error:
            return error

    jobs = SimulatedJobs(0, Faults(delay=(0.0, 0.0)))
    with jobs.serve(1, 1, {"timeout": 2.0}) as settings, kvstore.create("dist_sync", **settings) as kv:
        kv.init(gradients)
        kv.push(gradients)
        first_round = pull_in_turn(kv, gradients)

        kv.push_async(gradients).wait()
        jobs.simulator.network.carry = slow_downlink
        second_round = pull_in_turn(kv, range(4))
    if first_round != [1.0] * 100:
        pytest.fail(f"the round on the fast link gave {first_round}")
    assert second_round == [1.0] * 4


@pytest.mark.slow
@pytest.mark.parametrize("fault", [Fault.OLDER_VALUE, Fault.EXTRA_DOWNLOAD])
def test_a_random_program_that_invites_a_fault_is_free_of_it(fault, tmp_path):
    program = generate(19)
    findings = [finding for finding in check(run_program(program, tmp_path)) if finding.fault is fault]
    assert not findings, report(program, findings)
