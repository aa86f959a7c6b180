"""How keys come to be on several servers: who is asked what, in messages of which size, and what comes of it."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any

import numpy as np
import pytest

from kvstore.distributed.destination import Destination
from kvstore.distributed.key import DistKey
from kvstore.distributed.operation import UNTIL_DEADLINE, Request
from kvstore.distributed.startup import catch_up
from kvstore.distributed.startup.assign import assignments, declarations
from kvstore.distributed.store import DistStore
from kvstore.errors import ArrayError, ConfigError, JoinError, NotSupportedError, PeerLostError
from kvstore.network.messages import Assign, AssignEntry, Declare, KeyEntry
from kvstore.network.messages.data import Declared, DeclaredEntry
from kvstore.values.arrays import Template
from tests.kvstore.local_steps.resume.test_catch_up import replace

MakeJob = Callable[..., Any]


def key(name: str, elements: int, servers: int = 1, **facts: Any) -> DistKey:
    settings = {"epoch": 1, **facts}
    return DistKey(name, Template((elements,), np.dtype(np.float32)), 64, servers, 0, **settings)


def entries_of(request: Request) -> Any:
    assert isinstance(request.message, Assign | Declare)
    return request.message.entries


def flat(elements: int) -> Any:
    return np.arange(elements, dtype=np.float32)


def test_values_are_assigned_in_messages_of_limited_size() -> None:
    found = list(assignments([(key("a", 150, round=3, epoch=2, average=True), flat(150)), (key("b", 2), flat(2))], 512))
    messages: list[Any] = [request.message for request in found]
    assert [[(entry.key, entry.chunk) for entry in message.entries] for message in messages] == [
        [("a", 0), ("a", 1)],
        [("a", 2), ("b", 0)],
    ]
    assert messages[0] == Assign(
        sequence=0,
        rank=0,
        entries=[AssignEntry("a", (150,), "float32", 2, True, True, 3, chunk=chunk) for chunk in (0, 1)],
        timeout=UNTIL_DEADLINE,
    )
    assert (
        b"".join(bytes(frame) for request in found for frame in request.frames)
        == flat(150).tobytes() + flat(2).tobytes()
    )


def test_each_server_is_assigned_its_own_chunks() -> None:
    spread = key("a", 300, servers=3)
    found = list(assignments([(spread, flat(300))], 1 << 20))
    placed = {entry.chunk: request.to for request in found for entry in entries_of(request)}
    assert placed == {chunk: f"server-{spread.server(chunk)}" for chunk in range(5)}


def test_declarations_go_to_every_server() -> None:
    a, b = key("a", 4, servers=2, round=7, sync=False), key("b", 4, servers=2, sync=False)
    found = declarations([a, b], 0)
    assert [(request.to, [entry.key for entry in entries_of(request)]) for request in found] == [
        ("server-0", ["a", "b"]),
        ("server-1", ["a", "b"]),
    ]
    entries = [KeyEntry("a", (4,), "float32", 1, False, False, 7), KeyEntry("b", (4,), "float32", 1, False)]
    assert found[0].message == Declare(sequence=0, rank=0, entries=entries, timeout=UNTIL_DEADLINE)


@pytest.mark.slow
def test_values_of_rank_0_reach_everybody_in_several_messages(make_job: MakeJob) -> None:
    job = make_job(2, 3, chunk_elements=64, message_bytes=1024)
    values = np.arange(20_000, dtype=np.float32)

    def work(store: DistStore) -> Any:
        store.init(["large", "empty"], [values * (1 - store.rank), np.empty((0, 3), np.int32)])
        return store.pull(["large", "empty"])

    for large, empty in job.parallel(work):
        np.testing.assert_array_equal(large, values)
        assert empty.shape == (0, 3) and empty.dtype == np.int32


@pytest.mark.slow
def test_another_shape_or_dtype_is_refused_on_that_rank(make_job: MakeJob) -> None:
    job = make_job(3)

    def work(store: DistStore) -> None:
        store.init("w", np.zeros((4, store.rank + 1) if store.rank < 2 else (4, 1), np.float32))

    errors = job.errors(work)
    assert errors[0] is None and errors[2] is None
    assert isinstance(errors[1], ArrayError)
    assert (errors[1].key, errors[1].rank) == ("w", 1)
    assert "(4, 2)" in errors[1].text and "(4, 1)" in errors[1].text


@pytest.mark.slow
def test_a_rank_waits_for_rank_0(make_job: MakeJob) -> None:
    first, second = make_job(2, 2).stores
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(second.init, "w", np.zeros(3, np.float32))
        assert wait([waiting], 0.3).not_done, "rank 1 did not wait"
        first.init("w", np.full(3, 7, np.float32))
        waiting.result(30)
    np.testing.assert_array_equal(second.pull("w"), np.full(3, 7.0))


@pytest.mark.slow
def test_small_models_are_spread_over_all_servers(make_job: MakeJob) -> None:
    """Whatever the order in which each rank names the layers: only rank 0 places them, and the others ask."""
    job = make_job(3, 4)
    shapes = {"b2": (10,), "w1": (784, 256), "b1": (256,), "w2": (256, 10)}

    def work(store: DistStore) -> Any:
        names = [*shapes][store.rank :] + [*shapes][: store.rank]
        for name in names:
            store.init(name, np.zeros(shapes[name], np.float32))
        return store.pushpull({name: np.full(shape, store.rank, np.float32) for name, shape in shapes.items()})

    for pulled in job.parallel(work):
        assert all((pulled[name] == 3).all() for name in shapes)
    held = [sum(key.status()["elements"] for key in machine.shard.stored.values()) for machine in job.machines]
    assert sum(held) == 203_530 and max(held) <= 1.25 * sum(held) / 4, held


@pytest.mark.slow
def test_keys_made_together_are_placed_by_size(make_job: MakeJob) -> None:
    """Small keys fill the gaps that large ones leave, also where they are named first."""
    job = make_job(1, 2)
    sizes = {"b1": 100, "b2": 100, "w": 200}
    job.stores[0].init([*sizes], [np.zeros(size, np.float32) for size in sizes.values()])
    held = [sorted(machine.shard.stored) for machine in job.machines]
    assert sorted(held) == [["b1", "b2"], ["w"]]


@pytest.mark.real_clock
@pytest.mark.slow
def test_a_key_keeps_its_place_when_its_init_is_repeated_or_it_is_overwritten(make_job: MakeJob) -> None:
    """What a failed attempt has left on the servers is found again by the next one."""
    job = make_job(2, 3, chunk_elements=64, timeout=2.0)
    first, second = job.stores
    first.init("other", np.zeros(64, np.float32))
    first._assigner._placement.place("w", [256, 256])
    before = first._assigner._placement.first["w"]
    first.init("w", np.zeros(128, np.float32))
    second.init(["w", "other"], [np.zeros(128, np.float32), np.zeros(64, np.float32)])
    job.parallel(lambda store: store.broadcast("w", np.arange(500, dtype=np.float32)))
    assert [store._keys["w"].first for store in job.stores] == [before, before] == [1, 1]
    np.testing.assert_array_equal(second.pull("w"), np.arange(500, dtype=np.float32))


@pytest.mark.slow
def test_a_broadcast_needs_only_the_servers_of_its_keys(make_job: MakeJob) -> None:
    job = make_job(2, 2)
    job.parallel(lambda store: store.init({"on 0": flat(3), "on 1": flat(2)}))
    lost = PeerLostError("server 0 was lost", role="server", rank=0)
    for thread in (store._thread for store in job.stores):
        thread.post(
            lambda now, session=thread.state_machine.session: session.fail_server(0, lost) or [], lambda error: None
        )
    assert job.parallel(lambda store: store.broadcast("on 1", np.full(2, 5 + store.rank)).tolist()) == [[5, 5]] * 2
    assert all(isinstance(error, PeerLostError) for error in job.errors(lambda store: store.broadcast("on 0", flat(3))))


@pytest.mark.real_clock
@pytest.mark.slow
def test_ranks_wait_beyond_the_timeout_while_the_value_of_rank_0_is_arriving(make_job: MakeJob) -> None:
    """1 MB at 0.3 MB/s, which takes more than two timeouts."""
    job = make_job(2, 2, timeout=1.5, rate_limit=0.3, chunk_elements=1024, message_bytes=4096)
    job.parallel(lambda store: store.init({"large": flat(250_000), "small": flat(3) + store.rank}))
    np.testing.assert_array_equal(job.stores[1].pull("small"), flat(3))


@pytest.fixture
def replaced(make_job):
    """Rank 0, and the replacement of a rank 1 that was lost between the pushes of 'a' and 'b' in round 2."""

    def begin(kv):
        kv.init({"a": flat(2), "b": flat(2)})
        for name in "aba":
            kv.pushpull(name, flat(2))

    job = make_job(2, min_workers=1)
    job.parallel(begin)
    replace(job, 1).init({"a": flat(2), "b": flat(2)})
    return job.stores


@pytest.mark.slow
def test_a_replacement_enters_all_keys_in_the_same_step(replaced):
    first, second = replaced
    second.push(["a", "b"], [3 * flat(2)] * 2)
    first.pushpull("b", flat(2))
    assert [total[1] for total in first.pushpull(["a", "b"], [flat(2)] * 2)] == [4, 4]
    with pytest.raises(ConfigError, match="initialize all keys before the first push"):
        second.init("c", flat(2))


@pytest.mark.slow
def test_a_replacement_can_neither_change_the_compression_nor_save(replaced, tmp_path):
    _, kv = replaced
    kv.set_gradient_compression("2bit")
    assert kv.compression_of("a") is None
    with pytest.raises(NotSupportedError, match="cannot take part in save or load"):
        kv.save(tmp_path / "saved")


def test_catching_up_ends_if_rounds_keep_completing_without_an_announcement(monkeypatch):
    monkeypatch.setattr(catch_up, "ENTRY_ATTEMPTS", 3)
    weights, pauses = key("w", 4), []
    with pytest.raises(JoinError, match="found no round at which to enter"):
        for step in catch_up.steps_to_catch_up([Destination(weights, [])], None, 1, lambda: 0.0, False):
            if isinstance(step, float):
                pauses.append(step)
            elif isinstance(step[0], Request):
                step[0].answer = Declared(sequence=0, entries=[DeclaredEntry(weights.entry(), weights.round + 1)]), []
    assert pauses == [catch_up.MIN_POLL_SECONDS] * 3


def test_a_joiner_stays_out_only_until_no_round_has_completed_for_the_peer_timeout():
    weights, now = key("w", 4), 0.0
    steps = catch_up.steps_to_catch_up(
        [Destination(weights, [])], None, 1, lambda: now, False, stays_out=lambda: True, peer_timeout=30.0
    )
    for step in steps:
        if isinstance(step, float):
            now += step
        elif isinstance(step[0], Request):
            last_round = min(int(now // 20), 2)  # rounds complete after 20 and 40 seconds
            step[0].answer = Declared(sequence=0, entries=[DeclaredEntry(weights.entry(), last_round)]), []
    assert (weights.entered, weights.round) == (True, 2)
    assert now == pytest.approx(40 + 30, abs=0.25)
