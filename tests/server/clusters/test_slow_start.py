"""On simulated time: a job waits for commands that are starting, and not for machines that never come."""

from __future__ import annotations

import numpy as np
import pytest

from kvstore.config import DEFAULT_PEER_TIMEOUT, Config
from kvstore.errors import JoinError, OperationTimeoutError
from kvstore.network.messages import Exited, LauncherHeartbeat
from kvstore.runtime.member import Member
from kvstore.runtime.state_machine import SCHEDULER, Send
from kvstore.server.scheduler.membership import Membership
from kvstore.shared_types import Role
from tests.server.clusters.test_elastic import ELEMENTS, push_and_pull, sums
from tests.server.clusters.test_joining import elastic, join, member, vacate

ELASTIC = {"max_workers": 3, "min_workers": 1, "remote_workers": 2}


def tell(cluster, message):
    cluster.simulator.call(SCHEDULER, lambda machine: machine.receive("launcher", message, (), cluster.simulator.now))


def second_of_failure(starting, until=3600, **settings):
    """Return when a server gives up, within an hour in which no worker registers. The commands run `until` then."""
    config = Config(num_workers=3, num_servers=1, join_timeout=100.0, **settings)
    scheduler, server = Membership(config, "job"), Member(config, Role.SERVER, scheduler="s", endpoint="tcp://h:1")
    actions = server.join(0.0)
    for now in range(3600):
        scheduler.receive("launcher", LauncherHeartbeat(starting=starting if now <= until else []), (), now)
        for action in actions:
            if isinstance(action, Send):
                scheduler.receive("server", action.message, (), now)
        for send in scheduler.tick(now):
            server.receive(send.message, now)
        actions = server.tick(now)
        if server.error:
            return now
    return None


@pytest.mark.parametrize(
    ("starting", "settings", "expected"),
    [
        ([0, 1, 2], {}, None),
        ([0, 1], {}, 100),
        ([0, 1, 2], {"until": 500}, 600),
        ([0], {**ELASTIC, "initial_workers": 1}, None),
        ([1], {**ELASTIC, "initial_workers": 1}, 100),
        ([0], {**ELASTIC, "initial_workers": 2}, 100),
        ([0], {**ELASTIC, "initial_workers": 2, "resume": "saved"}, None),
    ],
)
def test_the_start_waits_while_the_starting_commands_suffice(starting, settings, expected):
    assert second_of_failure(starting, **settings) == expected


def test_the_wait_is_explained_soon_and_then_rarely(caplog):
    second_of_failure([0], **ELASTIC, initial_workers=1)
    assert caplog.messages == [
        f"the command of worker 0 is still starting after {seconds} s; the job waits without a time limit"
        for seconds in range(20, 3600, 300)
    ]


def test_a_joiner_waits_for_a_late_first_round(make_cluster):
    cluster = elastic(make_cluster, first_round=False, join_timeout=10.0)
    joiner = cluster.add_joiner("joiner", 2)
    cluster.simulator.run(30.0)
    assert member(cluster, joiner).error is None


def test_rounds_wait_for_a_slow_joiner_until_its_command_ends(make_cluster):
    cluster = elastic(make_cluster, min_workers=2, join_timeout=10.0)
    vacate(cluster, cluster.workers[1])
    tell(cluster, LauncherHeartbeat(starting=[2]))
    pulls = push_and_pull(cluster.workers[:1])
    cluster.simulator.run(30.0)
    assert not pulls[0][0].done
    tell(cluster, LauncherHeartbeat())
    with pytest.raises(JoinError, match="none joined within 10 s"):
        sums(cluster, pulls, 12.0)


@pytest.mark.parametrize(("workers", "total"), [(1, 1.0), (2, 3.0)])
def test_a_fixed_job_waits_for_a_slow_replacement(make_cluster, workers, total):
    cluster = make_cluster(workers=workers, min_workers=workers, timeout=10.0, dead_after=5.0)
    cluster.init("w", np.zeros(ELEMENTS, np.float32))
    sums(cluster, push_and_pull(cluster.workers))
    *others, last = cluster.workers
    cluster.simulator.kill(last.name)
    tell(cluster, Exited(role=Role.WORKER, rank=last.rank, code=1, replaced=True))
    tell(cluster, LauncherHeartbeat(starting=[last.rank]))
    pulls = push_and_pull(others)
    cluster.simulator.run(90.0)
    assert sums(cluster, [*pulls, *push_and_pull([join(cluster, last.rank)])]) == [{total}] * workers


@pytest.mark.parametrize("peer_timeout", [DEFAULT_PEER_TIMEOUT, 1000.0])
def test_only_an_explicit_limit_ends_the_wait_for_a_first_push(make_cluster, peer_timeout):
    cluster = make_cluster(workers=2, peer_timeout=peer_timeout, timeout=60.0, heartbeat=5.0, dead_after=30.0)
    cluster.init("w", np.zeros(ELEMENTS, np.float32))
    tell(cluster, LauncherHeartbeat())
    pulls = push_and_pull(cluster.workers[:1])
    cluster.simulator.run(peer_timeout + 100)
    if peer_timeout == DEFAULT_PEER_TIMEOUT:
        assert sums(cluster, [*pulls, *push_and_pull(cluster.workers[1:])]) == [{3.0}] * 2
    else:
        with pytest.raises(OperationTimeoutError):
            sums(cluster, pulls, 0.1)


@pytest.mark.parametrize("is_ending", [False, True])
def test_a_job_that_is_ending_asks_for_no_joiner(make_cluster, caplog, is_ending):
    cluster = elastic(make_cluster, min_workers=2)
    vacate(cluster, cluster.workers[1])
    cluster.simulator.run(0.5)
    tell(cluster, LauncherHeartbeat(is_ending=is_ending))
    cluster.simulator.run(4.0)
    assert ("for a joiner" in caplog.text) != is_ending


@pytest.mark.parametrize("refused", [False, True])
def test_a_refusal_is_left_to_the_launcher_even_before_its_heartbeat_says_so(make_cluster, refused):
    cluster = make_cluster(workers=2, min_workers=1)
    scheduler = cluster.simulator.machine(SCHEDULER)
    tell(cluster, LauncherHeartbeat())
    cluster.simulator.call("worker-0", lambda machine: machine.member.abort(refused))
    cluster.simulator.run(1.0)
    assert scheduler.restart_reason == "worker 0 ended before the first round"
    assert scheduler.launcher_explains_end == refused
