"""The collectives of `Group` among the workers of a real store, also while workers are lost and replaced."""

import numpy as np
import pytest

import kvstore
from kvstore.distributed.group import PIECE_BYTES
from kvstore.errors import CheckpointError, KVStoreError, MismatchError
from kvstore.group.group import ranks_by_host
from tests.kvstore.local_steps.resume.test_catch_up import replace

pytestmark = pytest.mark.slow


def random_bytes(seed, size):
    return np.random.default_rng(seed).integers(0, 256, size, np.uint8)


def parcels_of(job):
    return [name for server in job.machines for name in server._mailbox._parcels]


def test_every_rank_gets_all_results(make_job):
    results = make_job(3).parallel(lambda kv: kv.group.run_on_all_ranks(lambda: {"rank": kv.rank}))
    assert results == [[{"rank": 0}, {"rank": 1}, {"rank": 2}]] * 3


@pytest.mark.parametrize(("context", "kind"), [("", KVStoreError), ("not saved", CheckpointError)])
def test_an_error_on_one_rank_is_raised_on_all(make_job, context, kind):
    def action(kv):
        if kv.rank == 1:
            raise OSError("disk full")

    other, own = make_job(2).errors(lambda kv: kv.group.run_on_all_ranks(lambda: action(kv), "save", context))
    assert type(own) is OSError
    assert isinstance(other, kind) and str(other).startswith(context) and "disk full" in str(other)


def test_settings_that_differ_are_named_on_all_ranks(make_job):
    errors = make_job(3).errors(lambda kv: kv.group.check_settings("Mine", {"same": 1, "rate": kv.rank // 2}))
    assert all(isinstance(error, MismatchError) for error in errors)
    assert {str(error) for error in errors} == {
        "agreement on the settings of Mine failed: every worker must pass the same value; workers 0, 1: rate=0; "
        "worker 2: rate=1"
    }


def test_long_values_that_differ_only_at_their_ends(make_job):
    job = make_job(2)
    assert job.errors(lambda kv: kv.group.check_equal("x" * 2_000_000, "names")) == [None, None]
    errors = job.errors(lambda kv: kv.group.check_equal("x" * 2_000_000 + str(kv.rank), "names"))
    assert all(isinstance(error, MismatchError) for error in errors)


@pytest.mark.parametrize("size", [0, 5, 3 * PIECE_BYTES + 1])
def test_broadcast_gives_all_the_bytes_of_rank_0_and_leaves_nothing_on_the_servers(make_job, size):
    job = make_job(3, 2)
    given = [random_bytes(0, size), None, random_bytes(2, 7)]
    for received in job.parallel(lambda kv: kv.group.broadcast_bytes(given[kv.rank], "state")):
        assert np.array_equal(received, given[0])
    assert parcels_of(job) == [] and job.stores[0].stats()["keys"] == {}


def test_a_rank_that_has_the_bytes_receives_nothing(make_job):
    given = [random_bytes(0, 100), random_bytes(0, 100), random_bytes(1, 100)]
    received = make_job(3).parallel(lambda kv: kv.group.broadcast_bytes(given[kv.rank], "state"))
    assert received[1] is given[1] and np.array_equal(received[2], given[0])


def test_gather_gives_rank_0_the_bytes_of_the_others(make_job):
    job = make_job(3, 2)
    given = [random_bytes(rank, rank * PIECE_BYTES + 3) for rank in range(3)]
    first, *others = job.parallel(lambda kv: kv.group.gather_bytes(given[kv.rank], "states"))
    assert others == [{}, {}] and list(first) == [1, 2]
    assert all(np.array_equal(first[rank], given[rank]) for rank in first)
    assert parcels_of(job) == []


def test_hosts_may_interleave(make_job):
    assert make_job(3).parallel(lambda kv: kv.group.find_hosts("aba"[kv.rank])) == [[[0, 2], [1]]] * 3
    assert ranks_by_host({5: "b", 2: "a", 3: "b"}) == [[2], [3, 5]]


def test_a_local_store_is_a_group_of_one():
    group, data = kvstore.create("local").group_at_round(), random_bytes(0, 3)
    assert group.all_gather([1], "numbers") == {0: [1]}
    assert group.broadcast_bytes(data, "state") is data and group.gather_bytes(data, "states") == {}


def test_a_replacement_takes_part_at_a_round_and_is_not_the_root(make_job):
    job = make_job(2, min_workers=1)

    def start(kv):
        kv.init("w", np.zeros(3, np.float32))

    def step(kv):
        kv.pushpull("w", np.ones(3, np.float32))

    job.parallel(start)
    job.parallel(step)
    job.parallel(lambda kv: kv.group_at_round().all_gather(None, "facts"))  # a call that the replacement misses
    replacement = replace(job, 0)
    start(replacement)
    pushed = replacement.pushpull_async("w", np.ones(3, np.float32))
    step(job.stores[1])
    pushed.wait()
    replacement.group.all_gather(None, "nothing")  # once this is answered, the scheduler knows of the push
    received = job.parallel(lambda kv: kv.group_at_round().broadcast_bytes(random_bytes(kv.rank, 9), "facts"))
    assert all(np.array_equal(data, random_bytes(1, 9)) for data in received)


def test_after_a_deadline_no_collective_of_the_round_waits_for_the_late_worker(make_job):
    late, punctual = make_job(2).stores
    assert punctual.group_at_round(deadline=0.1).all_gather("a", "first") == {1: "a"}
    assert punctual.group_at_round().all_gather("b", "second") == {1: "b"}
    results = [
        late.group_at_round(deadline=0.1).all_gather("c", "first"),
        late.group_at_round().all_gather("d", "second"),
    ]
    assert results == [{1: "a"}, {1: "b"}] and all(result.is_late for result in results)


def test_a_replacement_keeps_its_own_bytes_in_a_broadcast(make_job):
    data = random_bytes(0, 10)
    assert replace(make_job(2, min_workers=1), 1).group.broadcast_bytes(data, "state") is data


def test_check_equal_compares_a_value_of_all_ranks(make_job):
    job = make_job(2)
    job.parallel(lambda kv: kv.group.check_equal("3", "epochs"))
    for error in job.errors(lambda kv: kv.group.check_equal(str(kv.rank), "epochs")):
        assert isinstance(error, MismatchError) and "epochs" in str(error)
