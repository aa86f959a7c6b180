"""The pure rules that place a process in a job."""

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch.local_steps.replica.placement import Placement, Workers, divide_group
from kvstore.errors import ConfigError, ParameterError
from kvstore.local_steps.settings import Interface, Settings

pytestmark = pytest.mark.slow

ALL = [[0, 1, 2, 3]] * 4
ALONE = [[0], [1], [2], [3]]
PAIRS = [[0, 1], [0, 1], [2, 3], [2, 3]]
HALVES = [[0, 1], [2, 3]]


def divided(nodes, model_groups, replica_size=None, is_sharded=False, needs_every_process=False):
    return divide_group(nodes, model_groups, 0, replica_size, is_sharded, needs_every_process)


@pytest.mark.parametrize(
    ("nodes", "model_groups", "options", "replicas", "workers"),
    [
        ("aabb", ALL, {}, HALVES, Workers.REPLICA_LEADERS),
        ("abab", ALL, {}, [[0, 2], [1, 3]], Workers.REPLICA_LEADERS),
        ("aaab", ALL, {}, [[0, 1, 2], [3]], Workers.REPLICA_LEADERS),
        ("aaaa", ALL, {}, ALONE, Workers.EVERY_PROCESS),
        ("abcd", ALL, {}, ALONE, Workers.EVERY_PROCESS),
        ("aaaa", ALL, {"replica_size": 2}, HALVES, Workers.REPLICA_LEADERS),
        ("aabb", ALL, {"replica_size": 1}, ALONE, Workers.EVERY_PROCESS),
        ("aaaa", PAIRS, {}, HALVES, Workers.REPLICA_LEADERS),
        ("aaaa", PAIRS, {"replica_size": 2}, HALVES, Workers.REPLICA_LEADERS),
        ("aaaa", PAIRS, {"is_sharded": True}, HALVES, Workers.EVERY_SHARD),
        # Without leaders, the groups are those to which a later DDP over all processes is narrowed.
        ("aabb", ALONE, {}, HALVES, Workers.EVERY_PROCESS),
        ("aaaa", PAIRS, {"needs_every_process": True}, ALONE, Workers.EVERY_PROCESS),
        ("aaaa", [[0, 1], [0, 1], [1, 2], [2, 3]], {}, ALONE, Workers.EVERY_PROCESS),
    ],
)
def test_a_process_group_is_divided_into_replicas(nodes, model_groups, options, replicas, workers):
    assert divided(nodes, model_groups, **options) == (replicas, workers)


@pytest.mark.parametrize(
    ("model_groups", "options", "error", "text"),
    [
        (ALL, {"replica_size": 3}, ParameterError, "a divisor of the 4 processes"),
        (ALL, {"replica_size": 4}, ParameterError, "a divisor of the 4 processes"),
        (PAIRS, {"replica_size": 1}, ParameterError, "the model's group has 2 processes"),
        ([[0, 1, 2]] * 3 + [[3]], {"is_sharded": True}, ConfigError, r"sharded over \[3, 1\] processes"),
    ],
)
def test_a_division_that_does_not_fit_is_refused(model_groups, options, error, text):
    with pytest.raises(error, match=text):
        divided("aabb", model_groups, **options)


ONE_WORKER = Placement.of_worker(rank=1, slots=3, group_size=1)
LEADER = Placement.in_one_worker(index=1, count=3, position=0, size=2, is_sharded=False)
FOLLOWER = Placement.in_one_worker(index=1, count=3, position=1, size=2, is_sharded=True)
FOLLOWER_IN_GROUP = Placement.among([[0, 2], [1, 3]], 3, Workers.REPLICA_LEADERS)
SHARD = Placement.among(HALVES, 3, Workers.EVERY_SHARD)


@pytest.mark.parametrize(
    ("placement", "replica", "process", "is_follower", "worker_position", "shards", "group_spans_replicas"),
    [
        (ONE_WORKER, (1, 3), (1, 3), False, 0, 1, False),
        (Placement.of_worker(rank=1, slots=3, group_size=3), (1, 3), (1, 3), False, 0, 1, True),
        (LEADER, (1, 3), (2, 6), False, 0, 1, False),
        (FOLLOWER, (1, 3), (3, 6), True, 0, 1, False),
        (FOLLOWER_IN_GROUP, (1, 2), (3, 4), True, 0, 1, True),
        (SHARD, (1, 2), (3, 4), False, 1, 2, True),
    ],
)
def test_a_placement_gives_the_roles_and_numbers_of_a_process(
    placement, replica, process, is_follower, worker_position, shards, group_spans_replicas
):
    assert ((placement.index, placement.count), (placement.rank, placement.processes)) == (replica, process)
    assert (placement.is_follower, placement.worker_position) == (is_follower, worker_position)
    assert (placement.shards, placement.group_spans_replicas) == (shards, group_spans_replicas)


def fitted(placement, **settings):
    return placement.fit(Settings.parse(settings, Interface.TORCH))


@pytest.mark.parametrize(
    ("placement", "given", "expected"),
    [
        (LEADER, {"sync_frozen": None}, {"sync_frozen": False}),
        (FOLLOWER_IN_GROUP, {"sync_frozen": None}, {"sync_frozen": True}),
        (FOLLOWER_IN_GROUP, {"sync_frozen": False}, {"sync_frozen": False}),
        (FOLLOWER, {"sync_every": 30, "delay": "auto"}, {"delay": "auto"}),
        (SHARD, {"sync_every": 30, "delay": "auto"}, {"delay": 10}),
    ],
)
def test_defaults_follow_the_placement(placement, given, expected):
    settings = fitted(placement, **given)
    assert {name: getattr(settings, name) for name in expected} == expected


@pytest.mark.parametrize(("name", "value"), [("balance", True), ("round_deadline", 5), ("sync_every", "auto")])
def test_shards_with_jobs_of_their_own_must_take_the_same_steps(name, value):
    assert getattr(fitted(FOLLOWER, **{name: value}), name) == value
    with pytest.raises(ParameterError, match=f"{name}.*must take the same steps"):
        fitted(SHARD, **{name: value})
