"""Which rank each `join` gets from the launcher, and when it has to start its worker."""

from __future__ import annotations

from dataclasses import replace

from kvstore.network.messages import JoinAssignment, JoinHeartbeat
from kvstore.server.launch.guests import NO_PLACE, Guests
from kvstore.server.launch.plan import Plan

PLAN = Plan(command=("true",), workers=3, servers=1, elsewhere=2, restarts=1, env={"KVSTORE_CHECKPOINT_DIR": "saved"})
ELASTIC = replace(PLAN, initial=1)


def arrived(nodes: str, plan: Plan = PLAN) -> Guests:
    guests = Guests(dead_after=10.0)
    guests.open(plan)
    for node in nodes:
        guests.hear(node, JoinHeartbeat(machine=node))
    return guests


def orders(guests: Guests) -> list[JoinAssignment]:
    return [guest.orders for guest in guests.by_node.values()]


def test_guests_keep_their_ranks_when_the_job_starts_again() -> None:
    guests = arrived("ab")
    guests.halt(run=0)
    assert guests.running == 0
    guests.open(replace(PLAN, env={"KVSTORE_RESUME": "round 40"}))
    assert guests.hear("a", JoinHeartbeat(run=1, code=-9)) is None, "that was a worker of the job before"
    assert orders(guests) == [
        JoinAssignment(run=3, rank=1, resume="round 40"),
        JoinAssignment(run=4, rank=2, resume="round 40"),
    ]


def test_an_end_is_news_once_and_who_is_dismissed_makes_room() -> None:
    guests = arrived("abc")
    guest = guests.hear("a", JoinHeartbeat(run=1, code=3))
    assert guest is not None and (guest.rank, guests.running) == (1, 1)
    guests.dismiss(guest, vacant=True)
    assert guests.hear("a", JoinHeartbeat(run=1, code=3)) is None
    guests.hear("c", JoinHeartbeat())
    assert [guest.rank for guest in guests.by_node.values()] == [None, 2, 1]


def test_one_too_many_takes_the_place_of_a_silent_one_which_stays_out() -> None:
    guests = arrived("abc")
    for seconds in (600.0, 2.0, 2.0, 2.0, 2.0):  # at first the launcher itself stood still
        assert orders(guests)[2] == JoinAssignment(text=NO_PLACE.format(10))
        guests.tick(seconds)
        guests.hear("a", JoinHeartbeat(run=1))
        guests.hear("c", JoinHeartbeat())
    assert guests.hear("b", JoinHeartbeat(run=2, code=1)) is None
    assert orders(guests) == [
        JoinAssignment(run=1, rank=1),
        JoinAssignment(text=NO_PLACE.format(10)),
        JoinAssignment(run=3, rank=2),
    ]


def test_a_gossip_job_takes_any_number() -> None:
    guests = arrived("abcd", replace(PLAN, gossip=True, servers=0))
    assert [(order.run, order.rank) for order in orders(guests)] == [(1, 1), (2, 2), (3, None), (4, None)]


def test_slot_of_a_finished_or_local_worker_is_given_away_only_when_the_job_has_freed_it() -> None:
    guests = arrived("abc", ELASTIC)
    guests.dismiss(guests.by_node["a"], vacant=False)
    for states, local, rank in (({0: "lost", 1: "left"}, [0], None), ({0: "lost", 1: "left"}, [], 0)):
        guests.follow_slots(states, local)
        guests.hear("c", JoinHeartbeat())
        assert guests.by_node["c"].rank == rank
    guests.follow_slots({1: "vacant"}, [])
    guests.hear("d", JoinHeartbeat())
    assert guests.by_node["d"].rank == 1


def test_end_of_an_elastic_job_stops_only_the_workers_that_have_not_finished() -> None:
    guests = arrived("abc", ELASTIC)
    guests.turn_away({1: "left", 2: "vacant"})
    assert [(order.run, order.code) for order in orders(guests)] == [(1, None), (0, 0), (0, 0)]


def test_a_place_that_is_not_vacant_is_given_away_only_when_the_job_starts_again() -> None:
    guests = arrived("abc")
    guests.dismiss(guests.by_node["a"], vacant=False)
    guests.hear("c", JoinHeartbeat())
    assert orders(guests)[2].run == 0
    guests.open(PLAN)
    guests.hear("c", JoinHeartbeat())
    assert orders(guests)[2] == JoinAssignment(run=4, rank=1)


def test_a_long_silence_is_remembered_until_the_worker_starts_again() -> None:
    guests = arrived("ab")
    for _ in range(10):
        guests.tick(1.0)
        guests.hear("b", JoinHeartbeat(run=2))
    guest = guests.hear("a", JoinHeartbeat(run=1, code=1))
    assert guest is not None and (guest.was_cut_off, guests.by_node["b"].was_cut_off) == (True, False)
    guests.start(guest)
    assert not guest.was_cut_off


def test_local_ranks_count_on_each_machine_and_a_replacement_gets_the_free_one() -> None:
    guests = Guests(dead_after=10.0, machine="home")
    guests.open(replace(PLAN, workers=6, elsewhere=4))
    for node, machine in zip("abcd", ("far", "home", "far", "far"), strict=True):
        guests.hear(node, JoinHeartbeat(machine=machine))
    assert [(order.rank, order.local_rank) for order in orders(guests)] == [(2, 0), (3, 2), (4, 1), (5, 2)]
    guests.dismiss(guests.by_node["c"], vacant=True)
    guests.hear("e", JoinHeartbeat(machine="far"))
    assert (orders(guests)[-1].rank, orders(guests)[-1].local_rank) == (4, 1)


def test_users_hear_of_arrivals_and_outages_once():
    guests = arrived("")
    guests.hear("a", JoinHeartbeat(machine="laptop 4f2e-boot-id", round_trip=0.1504))
    for _ in range(8):
        guests.tick(1.0)
    for _ in range(2):
        guests.hear("a", JoinHeartbeat(run=1))
    assert guests.take_news() == [
        "worker 1 on laptop has joined; round trip 150 ms",
        "worker 1 on laptop has not responded for 5 s: its link or its machine is down",
        "worker 1 on laptop is back after 8 s",
    ]
    assert guests.take_news() == []


def test_the_launcher_waits_for_a_guest_until_it_leaves_or_is_given_up():
    guests = arrived("ab")
    guests.hear("a", JoinHeartbeat(leaves=True))
    for _ in range(11):
        assert guests.responding
        guests.tick(1.0)
    assert not guests.responding
