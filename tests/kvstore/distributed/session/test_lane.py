"""What is queued for one server, and on its way: order, fusion, credits, repeats."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import numpy as np

from kvstore.config import Config
from kvstore.distributed.operation import Operation, PullPart, PushPart
from kvstore.distributed.session.lane import Lane
from kvstore.errors import PeerLostError
from kvstore.network.messages import ChunkEntry, PushEntry
from kvstore.network.messages import Pull as PullMessage
from kvstore.network.messages import Push as PushMessage
from kvstore.runtime.state_machine import Action, Send
from tests.kvstore.distributed.session.driver import unpacked
from tests.simulator.invariants import check

CONFIG = Config(message_bytes=1024, credit_bytes=2048)


class Harness:
    """A lane, and parts to put into it."""

    def __init__(self, config: Config = CONFIG) -> None:
        self.lane = Lane(config, "server-0", 3, itertools.count(1))
        self.operation = Operation("test", 60.0, 10**6)

    def push(self, key: str, size: int, priority: int = 0, operation: Operation | None = None) -> PushPart:
        part = PushPart(0, PushEntry(key, 0, 1, "none"), bytes(size), priority)
        part.operation = operation or self.operation
        self.lane.queue_push(part)
        return part

    def pull(self, key: str, size: int, priority: int = 0, operation: Operation | None = None) -> PullPart:
        part = PullPart(0, ChunkEntry(key, 0, 1, 1), np.zeros(size, np.uint8), priority)
        part.operation = operation or self.operation
        self.lane.queue_pull(part)
        return part

    def answer(self, entry: ChunkEntry) -> list[PullPart]:
        pulls = self.lane.take_pulls(entry)
        for pull in pulls:
            self.lane.end_pull(pull)
        return pulls

    def pump(self, now: float = 0.0) -> list[list[object]]:
        actions = self.lane.pump(now)
        check(self.lane)
        return keys_of(actions)


def messages(actions: Sequence[Action]) -> list[PushMessage | PullMessage]:
    found = []
    for action in actions:
        assert isinstance(action, Send)
        assert action.to == "server-0"
        assert isinstance(action.message, PushMessage | PullMessage)
        found += unpacked(action.message)
    return found


def keys_of(actions: Sequence[Action]) -> list[list[object]]:
    return [[entry.key for entry in message.entries] for message in messages(actions)]


def test_small_chunks_share_a_message() -> None:
    harness = Harness()
    for key, size in (("a", 400), ("b", 624), ("c", 1)):
        harness.push(key, size)
    actions = harness.lane.pump(0.0)
    assert keys_of(actions) == [["a", "b"], ["c"]]
    first = actions[0]
    assert isinstance(first, Send)
    assert [len(frame) for frame in first.frames] == [400, 624]
    assert messages(actions)[0] == PushMessage(
        sequence=1, rank=3, entries=[PushEntry("a", 0, 1, "none"), PushEntry("b", 0, 1, "none")]
    )


def test_larger_priority_first_else_first_come() -> None:
    harness = Harness()
    for key, priority in (("a", 0), ("b", 5), ("c", 0), ("d", 5)):
        harness.push(key, 1000, priority)
    assert harness.pump() == [["b"], ["d"]]
    harness.lane.acknowledge(1, 0.0)
    harness.lane.acknowledge(2, 0.0)
    assert harness.pump() == [["a"], ["c"]]


def test_credit_bounds_pushed_bytes_in_flight() -> None:
    harness = Harness()
    for key in "abcd":
        harness.push(key, 1000)
    assert harness.pump() == [["a"], ["b"]]
    assert harness.pump() == []
    assert [part.entry.key for part in harness.lane.acknowledge(1, 0.0)] == ["a"]
    assert harness.pump() == [["c"]]
    assert harness.lane.acknowledge(1, 0.0) == [], "an acknowledgement that comes twice gives nothing"
    assert harness.pump() == []


def test_what_exceeds_the_credit_goes_alone() -> None:
    harness = Harness()
    harness.push("large", 5000)
    harness.push("small", 1)
    assert harness.pump() == [["large"]]
    harness.lane.acknowledge(1, 0.0)
    assert harness.pump() == [["small"]]


def test_pushes_and_pulls_have_credits_of_their_own() -> None:
    harness = Harness()
    harness.pull("a", 2048)
    harness.push("b", 2048)
    assert sorted(harness.pump()) == [["a"], ["b"]]


def test_values_give_credit_back_and_answer_exactly_their_version() -> None:
    harness = Harness()
    part = harness.pull("a", 2048)
    harness.pull("b", 10)
    assert harness.pump() == [["a"]]
    assert harness.answer(ChunkEntry("a", 0, 2, 1)) == []
    assert harness.answer(ChunkEntry("a", 0, 1, 2)) == []
    assert harness.pump() == []
    assert harness.answer(ChunkEntry("a", 0, 1, 1)) == [part]
    assert harness.answer(ChunkEntry("a", 0, 1, 1)) == []
    assert harness.pump() == [["b"]]


def test_equal_pulls_are_answered_by_one_value() -> None:
    harness = Harness()
    parts = [harness.pull("a", 10), harness.pull("a", 10)]
    harness.pump()
    assert harness.answer(ChunkEntry("a", 0, 1, 1)) == parts


def test_pulls_that_wait_for_others_do_not_hold_back_the_rest_for_ever() -> None:
    harness = Harness()
    for key in "abcdefgh":
        harness.pull(key, 2048)
    assert harness.pump() == [["a"]]
    harness.lane.stretch()
    assert harness.pump() == [["b"]]
    harness.lane.stretch()
    assert [*itertools.chain(*harness.pump())] == ["c", "d"]
    harness.answer(ChunkEntry("a", 0, 1, 1))
    assert harness.pump() == [], "an answer came: the limit holds again"
    for key in "bcd":
        harness.answer(ChunkEntry(key, 0, 1, 1))
    assert harness.pump() == [["e"]]


def test_credit_does_not_stretch_while_nothing_waits_for_it() -> None:
    harness = Harness()
    harness.pull("a", 2048)
    harness.pump()
    harness.lane.stretch()
    harness.pull("b", 2048)
    assert harness.pump() == []


def test_what_is_unanswered_is_repeated_on_demand() -> None:
    harness = Harness()
    for key in ("a", "x"):
        harness.push(key, 1000)
    harness.pull("b", 10)
    harness.push("queued", 1000)
    harness.pump()
    harness.lane.acknowledge(1, 0.0)
    assert keys_of(harness.lane.repeat(0.0)) == [["x"], ["b"]]
    assert keys_of(harness.lane.repeat_push(2)) == [["x"]]
    assert harness.lane.repeat_push(1) == harness.lane.repeat_push(3) == [], "acknowledged; no push"


def test_repeats_carry_their_number_and_what_is_left() -> None:
    harness = Harness()
    harness.pull("a", 10)
    harness.pull("b", 10)
    harness.pump(now=0.0)
    harness.answer(ChunkEntry("a", 0, 1, 1))
    (message,) = messages(harness.lane.repeat(10.0))
    assert message == PullMessage(sequence=1, rank=3, entries=[ChunkEntry("b", 0, 1, 1)], timeout=45.0)


def test_servers_wait_nearly_as_long_as_the_last_operation_of_a_message() -> None:
    harness = Harness()
    harness.pull("a", 10, operation=Operation("soon over", 10.0, 1))
    harness.pull("b", 10, operation=Operation("patient", 50.0, 1))
    (message,) = messages(harness.lane.pump(0.0))
    assert isinstance(message, PullMessage)
    assert message.timeout == 45.0


def test_failures_hit_what_they_name() -> None:
    harness = Harness()
    first, second = Operation("first", 60.0, 1), Operation("second", 60.0, 1)
    harness.push("a", 10, operation=first)
    harness.push("b", 10, operation=second)
    harness.pump()
    assert harness.lane.operations_of(1, [ChunkEntry("b", 0, 1, 0)]) == {second}
    assert harness.lane.operations_of(1, [ChunkEntry("b", 0, 2, 0)]) == set()
    assert harness.lane.operations_of(1, []) == {first, second}
    assert harness.lane.operations_of(2, []) == set()


def test_pulls_of_ended_operations_are_dropped_and_their_credit_returned() -> None:
    harness = Harness()
    released: list[int] = []
    ended = Operation("ended", 60.0, 4, on_acknowledged=released.append)
    for key in "ab":
        harness.push(key, 1000, operation=ended)
        harness.pull(key, 1000, operation=ended)
    harness.pump()
    harness.push("c", 1000, operation=ended)
    harness.push("d", 2000)
    harness.pull("d", 2000)
    assert harness.pump() == []
    ended.part_done()
    ended.parts = 0
    ended.part_done()
    harness.lane.forget_ended()
    assert harness.pump() == [["d"]], "the pull; pushes are delivered whatever became of their operation"
    assert released == []
    harness.lane.lost = PeerLostError("the server was lost")
    for _ in range(2):
        harness.lane.forget_ended()
        assert released == [1000] * 3
    assert harness.lane.operations() == {harness.operation}


def most_in_flight(config: Config, round_trip: float, bandwidth: float = 250e6) -> int:
    """Push 1 GB in chunks of 1 MB over a link, and return the most bytes that were unacknowledged."""
    harness, frame = Harness(config), bytes(1_000_000)
    for number in range(1000):
        part = PushPart(0, PushEntry(number, 0, 1, "none"), frame)
        part.operation = harness.operation
        harness.lane.queue_push(part)
    now, link_free, most = 0.0, 0.0, 0
    flights: list[tuple[float, int, int]] = []
    while True:
        for message in messages(harness.lane.pump(now)):
            size = len(message.entries) * len(frame)
            link_free = max(link_free, now) + size / bandwidth
            flights.append((link_free + round_trip, message.sequence, size))
        if not flights:
            return most
        most = max(most, sum(size for _, _, size in flights))
        now, sequence, _ = flights.pop(0)
        harness.lane.acknowledge(sequence, now)


def test_the_default_credit_covers_the_bandwidth_delay_product() -> None:
    assert 3 * 50e6 < most_in_flight(Config(), round_trip=0.2) < 5 * 50e6


def test_the_credit_of_a_near_link_does_not_grow_with_its_own_queue() -> None:
    assert most_in_flight(Config(), round_trip=0.0002) <= 4 * Config().message_bytes


def test_a_credit_that_the_user_has_set_is_fixed() -> None:
    assert most_in_flight(Config(credit_bytes=8_000_000), round_trip=0.2) == 8_000_000
