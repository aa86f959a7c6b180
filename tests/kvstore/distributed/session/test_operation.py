"""Operations end once, and give back the room that their pushes took."""

from __future__ import annotations

import numpy as np

from kvstore.distributed.operation import UNTIL_DEADLINE, Operation, PullPart, PushPart, Request, part_address
from kvstore.errors import KVStoreError, ServerError
from kvstore.network.messages import AskStatus, Barrier, Beat, ChunkEntry, Message, PushEntry, ReadState
from kvstore.runtime.state_machine import SCHEDULER


def test_it_ends_once_with_the_first_error() -> None:
    ended: list[KVStoreError | None] = []
    operation = Operation("push", 10.0, 2, failed=ended.append)
    operation.part_done()
    assert not operation.done
    first = ServerError("first")
    for error in (first, ServerError("second")):
        operation.fail(error)
    operation.part_done()
    assert ended == [first]


def test_it_ends_well_with_its_last_part() -> None:
    operation = Operation("pull", 10.0, 2)
    operation.part_done()
    operation.part_done()
    operation.fail(ServerError("late"))
    assert operation.done and operation.error is None


def test_abandoned_pushes_give_their_room_back() -> None:
    freed: list[int] = []
    operation = Operation("push", 10.0, 2, on_acknowledged=freed.append)
    pull = PullPart(0, ChunkEntry("w", 0, 1, 1), np.zeros(4, np.uint8))
    operation.release(PushPart(0, PushEntry("w", 0, 1, "none"), b"12345"), pull)
    assert freed == [5]


def test_addresses_of_parts() -> None:
    assert part_address(PushPart(2, PushEntry("w", 0, 1, "none"), b"")) == "server-2"
    assert part_address(Request(SCHEDULER, Beat())) == SCHEDULER


def test_a_request_is_sent_with_its_number_and_no_more_time_than_is_left() -> None:
    """The receiver gets nine tenths of it, so that its reason arrives before the deadline."""

    def sent(message: Message) -> Message:
        request = Request(SCHEDULER, message)
        request.operation = Operation("request", 20.0, 1)
        return request.send(5, now=10.0).message

    barrier = Barrier(sequence=0, rank=1, turn=2, timeout=UNTIL_DEADLINE)
    assert sent(barrier) == Barrier(sequence=5, rank=1, turn=2, timeout=9.0)
    assert sent(AskStatus(sequence=0)) == AskStatus(sequence=5)
    read = ReadState(sequence=0, rank=0, key="w", chunk=0, timeout=2.0)
    assert sent(read) == ReadState(sequence=5, rank=0, key="w", chunk=0, timeout=2.0)
