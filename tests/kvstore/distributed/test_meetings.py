"""The workers of a machine agree on their transfers, however their offers, departures and messages interleave."""

import random
from collections import deque

import pytest

from kvstore.distributed.hierarchy.meetings import Offer, TransferAgreement

RANKS = (2, 5, 7)
KEYS = "abcdef"


class Machine:
    def __init__(self):
        self.workers = {rank: TransferAgreement(rank, RANKS) for rank in RANKS}
        self.wires = {(sender, receiver): deque() for sender in RANKS for receiver in RANKS if sender != receiver}
        self.transfers = {rank: [] for rank in RANKS}

    def attend(self, rank):
        worker = self.workers[rank]
        if worker.is_due:
            worker.join()
        if (offers := worker.conclude()) is not None:
            self.transfers[rank].append(offers)

    def deliver(self, sender, receiver):
        for notice in self.workers[sender].outbox:
            for other in set(RANKS) - {sender}:
                self.wires[sender, other].append(notice)
        self.workers[sender].outbox.clear()
        if self.wires[sender, receiver]:
            self.workers[receiver].receive(sender, self.wires[sender, receiver].popleft())

    def settle(self):
        for _ in range(200):
            for sender, receiver in self.wires:
                self.attend(sender)
                self.deliver(sender, receiver)
        assert not any(self.wires.values()), "the meetings do not end"


@pytest.mark.parametrize("seed", range(40))
def test_all_make_the_same_transfers_and_miss_none(seed):
    machine, chance = Machine(), random.Random(seed)
    unoffered = {rank: chance.sample(KEYS, len(KEYS)) for rank in RANKS}
    withdrawn = set()
    while any(unoffered.values()):
        rank, other = chance.sample(RANKS, 2)
        worker = machine.workers[rank]
        (action,) = chance.choices(["offer", "attend", "deliver", "leave", "withdraw"], [4, 30, 80, 3, 0.2])
        if action == "deliver":
            machine.deliver(other, rank)
        elif action == "attend" or worker.is_committed:
            machine.attend(rank)
        elif action == "offer" and unoffered[rank]:
            worker.offer([Offer("sum", unoffered[rank].pop(), 1)])
        elif action == "leave":
            worker.leave()
        elif action == "withdraw":
            key = chance.choice(KEYS)
            withdrawn.add(key)
            worker.withdraw({key: 1})
    machine.settle()

    first, *others = machine.transfers.values()
    assert all(other == first for other in others)
    keys = [offer.key for offers in first for offer in offers]
    assert len(keys) == len(set(keys)) and set(keys) | withdrawn == set(KEYS)
    assert not any(worker.is_pending(Offer("sum", key, 1)) for worker in machine.workers.values() for key in KEYS)


def test_nothing_is_transferred_with_a_worker_that_has_left():
    machine = Machine()
    for worker in machine.workers.values():
        worker.offer([Offer("sum", "a", 1)])
    machine.attend(2)
    machine.workers[2].leave()
    for _ in range(5):
        for sender, receiver in machine.wires:
            machine.deliver(sender, receiver)
            for rank in (5, 7):
                machine.attend(rank)
    assert not any(machine.transfers.values())
    assert machine.workers[5].absent() == {2} and not machine.workers[5].is_committed
    machine.settle()
    assert machine.transfers[2] == [[Offer("sum", "a", 1)]]
