"""What must hold of a machine and its parts after every event. `check` raises AssertionError where it does not.

The rules run millions of times, so they call each other directly, without dispatch.
"""

from __future__ import annotations

import math
from functools import singledispatch
from typing import Any

from kvstore.distributed.destination import BucketPull
from kvstore.distributed.session.lane import Lane
from kvstore.distributed.session.session import Session
from kvstore.distributed.worker import WorkerStateMachine
from kvstore.runtime.member import Member, MemberState
from kvstore.runtime.roster import SlotState
from kvstore.server.gossip.coordinator import Coordinator
from kvstore.server.gossip.gather import FinalModelCoordinator
from kvstore.server.gossip.training import GossipRoundCoordinator
from kvstore.server.gossip.workers import GossipWorkerPhase
from kvstore.server.scheduler.collective import CollectiveCalls
from kvstore.server.scheduler.membership import Membership
from kvstore.server.shard.node import ServerStateMachine
from kvstore.server.shard.shard import Shard
from kvstore.server.shard.updates import KeyUpdater
from kvstore.shared_types import Role
from kvstore.values.dtypes import accumulator


@singledispatch
def check(part: Any) -> None:
    """Check a part that has no rules here: its membership, and its own `validate`, if it has them."""
    member = getattr(part, "member", None)
    if isinstance(member, Member):
        _check_member(member)
    if hasattr(part, "validate"):
        part.validate()


@check.register
def _check_member(member: Member) -> None:
    assert (member.state is MemberState.FAILED) == (member.error is not None), (member.state, member.error)
    assert (member.rank is None) == (member.job == ""), (member.rank, member.job)
    assert member.rank is not None or not member.servers, member.servers
    if member.state in (MemberState.ACTIVE, MemberState.LEAVING):
        for slot in member.roster._slots.values():
            assert slot.gone is None or (slot.gone.role, slot.gone.rank) != (member.role, member.rank), "it was removed"
        if not member.returns:
            assert len(member.servers) == member.config.num_servers
            assert member.wanted_rank in (None, member.rank), f"wanted {member.wanted_rank}, got {member.rank}"
    if member.state is MemberState.JOINING:
        assert member.rank is None or member.returns or member.min_workers


@check.register
def _check_collective(collective: CollectiveCalls) -> None:
    for gathering in collective._gatherings.values():
        assert gathering.calls, f"{gathering.name} was opened by nobody"
        if gathering.outcome is None:
            assert gathering.calls.keys() <= collective._workers.in_rounds | collective._workers.entering, gathering
            assert collective._obstacle(gathering) is None, f"{gathering.name} waits for a process that is gone"
            assert collective._awaited(gathering) - gathering.calls.keys(), f"{gathering.name} is not answered"


@check.register
def _check_scheduler(scheduler: Membership) -> None:
    _check_collective(scheduler._collective)
    table, policy = scheduler.table, scheduler.policy
    assert not (scheduler.started and scheduler.rendezvous.processes), "a process waits for a job that runs"
    for role, size in ((Role.SERVER, scheduler.config.num_servers), (Role.WORKER, policy.max_workers)):
        assert len(scheduler.rendezvous.of_role(role)) <= size
        assert policy.lost_may_return or list(table.of_role(role)) == list(range(size))
        for rank, slot in table.of_role(role).items():
            assert slot.role == role and slot.rank == rank, slot
    is_fixed = scheduler.started and not policy.tolerates_loss
    for slot in table.slots():
        if slot.process is None:
            assert slot.state is not SlotState.ACTIVE, slot
        else:
            assert slot.state is not SlotState.RECONNECTING and table.of_node(slot.node) is slot, slot
        assert scheduler.started or slot.state is SlotState.VACANT, slot
        if is_fixed:
            assert slot.state is not SlotState.VACANT and slot.incarnation == 0, slot
            assert slot.identity.wanted_rank in (None, slot.rank), f"{slot} was renamed"
    assert all(slot.node == node for node, slot in table._by_node.items())
    if scheduler.started and not policy.lost_may_return and not scheduler.finished:
        assert scheduler._collective._workers == scheduler.participants(), "the collectives missed a change"


@check.register
def _check_coordinator(coordinator: Coordinator) -> None:
    _check_scheduler(coordinator)
    for worker in coordinator.workers.values():
        assert worker.phase is not GossipWorkerPhase.TRAINING or worker.schema, worker
    if coordinator.started:
        _check_training(coordinator.training)
        assert math.isfinite(coordinator._ending.exit_at()) == (not coordinator.workers.live())


@check.register
def _check_training(training: GossipRoundCoordinator) -> None:
    _check_gathering(training.gathering)
    paired = [rank for pair in training.plan.pairs for rank in pair]
    assert len(paired) == len(set(paired)), f"a worker is in two pairs: {training.plan}"
    assert training.in_progress or not training.waiting
    assert not training.waiting & training._ends.keys()
    for rank in training.waiting:
        worker = training._workers[rank]
        assert worker.is_live, worker
        assert (worker.open_round is None) == (worker.phase is GossipWorkerPhase.SUSPECT), worker
        assert worker.open_round is None or worker.open_round.round <= training.round, worker


@check.register
def _check_gathering(gathering: FinalModelCoordinator) -> None:
    assert not gathering.tree or any(rank in gathering.calls for rank in gathering.tree), "a tree for nobody"


# --- jobs with servers ------------------------------------------------------------------------------------------------


@check.register
def _check_worker(machine: WorkerStateMachine) -> None:
    _check_member(machine.member)
    if machine.session is not None:
        _check_session(machine.session)


@check.register
def _check_session(session: Session) -> None:
    for lane in session._lanes.values():
        _check_lane(lane)
    for operation in session._operations:
        assert not operation.done


@check.register
def _check_lane(lane: Lane) -> None:
    for window in (lane._pushes, lane._pulls):
        in_flight = 0
        for flight in window.flights.values():
            for part in flight:
                in_flight += part.size
        assert window.bytes == in_flight
    ordered, expected = {}, {}
    for order in lane._order.values():
        assert order.pulls, "nothing holds these pushes"
        assert not order.blocked or order.holds(order.blocked[0]), "a push waits for nothing"
        ordered.update(order.pulls)
    for _, _, pull in lane._pulls.queue:
        expected[pull] = None
    for sequence, flight in lane._pulls.flights.items():
        for pull in flight:
            expected[pull] = sequence
    assert ordered == expected
    buckets = [pull for pull in expected if isinstance(pull, BucketPull)]
    assert lane._bucket_pulls == {key: pull for pull in buckets for key in pull.asked.keys}


@check.register
def _check_server(machine: ServerStateMachine) -> None:
    _check_member(machine.member)
    _check_shard(machine.shard)


@check.register
def _check_shard(shard: Shard) -> None:
    for updates in shard._keys.updates.values():
        check_key(updates)


def check_key(updates: KeyUpdater) -> None:
    stored = updates.stored
    master_dtype = accumulator(stored.dtype)
    for index, chunk in stored.chunks.items():
        assert (chunk.key, chunk.index) == (stored.key, index)
        assert chunk.epoch <= stored.latest_epoch
        value, master = chunk.value, chunk.master
        assert value.dtype == stored.dtype and master.dtype == master_dtype
        assert value.shape == master.shape, "a value that is not of its chunk"
        for whose, number in chunk.open:
            assert number > chunk.done[whose], "an applied round is open"
            if number == chunk.done[whose] + 1:
                parts = updates._updated_with(chunk)
                assert not all(updates._is_complete(part, whose) for part in parts), "a complete round is not applied"
