"""Buckets in a session: when they are split, the order of each key's parts, repeats and failures."""

import numpy as np
import pytest

from kvstore.config import Config
from kvstore.distributed.destination import BucketDestination
from kvstore.distributed.key import DistKey
from kvstore.distributed.operation import Operation, PushPart
from kvstore.distributed.plan import Bucket
from kvstore.distributed.session.lane import MAX_CARRIED
from kvstore.distributed.session.session import Session
from kvstore.errors import KVStoreError, OperationTimeoutError, ProtocolError
from kvstore.network.messages import Ack, ChunkEntry, PushEntry, ValueEntry, Values
from kvstore.network.messages.data import PushBucket
from kvstore.shared_types import MAX_ENTRIES
from kvstore.values.arrays import Template
from tests.kvstore.distributed.session.driver import LOST, Harness, failed, pull, push, values

SERVER = "server-0"
SIZE = 8


def bucket_push(names, number):
    """Return the push of a bucket. All bytes of a key's payload are its position in the bucket."""
    bucket = PushBucket(list(names), [number] * len(names), [SIZE] * len(names), [])
    frame = np.arange(len(names)).astype(np.uint8).repeat(SIZE).tobytes()
    return PushPart(0, PushEntry(names[0], 0, number, "none", bucket=bucket), frame, keys=len(names))


def bucket_pull(names, number):
    keys = [DistKey(name, Template((SIZE,), np.dtype(np.uint8)), 64, 1, 1, round=number, epoch=1) for name in names]
    flats = [np.zeros(SIZE, np.uint8) for _ in names]
    (part,) = BucketDestination(Bucket(list(enumerate(keys)), None), flats).pulls(0)
    return part


def answer(part, size=None):
    """Return the answer to a bucket's pull. All bytes of a key's value are its position in the bucket plus 1."""
    frame = np.arange(1, part.keys + 1, dtype=np.uint8).repeat(SIZE).tobytes()[:size]
    return Values(entries=[ValueEntry(part.entry, 1)]), [frame]


def split_notice(part):
    return Values(entries=[ValueEntry(part.entry, 0)]), [b""]


def pulled(part):
    """Return the mean of each of the caller's arrays."""
    return [flat.mean() for flat in part.destination.flats]


def sent(*lines):
    return [(SERVER, line) for line in lines]


def is_empty(harness):
    lane = harness.session._lanes[SERVER]
    return not (lane.operations() or lane.bytes_in_flight or lane._order or lane._bucket_pulls)


def test_a_bucket_is_pushed_and_pulled_as_a_unit():
    harness, part = Harness(), bucket_pull("abc", 1)
    assert harness.submit("both", bucket_push("abc", 1), part) == sent("push [a@1 b@1 c@1]", "pull [a@1 b@1 c@1]")
    harness.receive(SERVER, Ack(sequences=[1]))
    harness.receive(SERVER, *answer(part))
    assert harness.error("both") is None
    assert pulled(part) == [1, 2, 3]
    assert is_empty(harness)


# --- order ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("awaited", "abc")
def test_only_the_key_with_an_earlier_pull_waits_and_all_room_comes_back(awaited):
    harness = Harness()
    harness.submit("pull", pull(awaited, 1))
    others = [f"push {name}#0@2" for name in "abc" if name != awaited]
    assert harness.submit("push", bucket_push("abc", 2)) == sent(*others)
    harness.receive(SERVER, Ack(sequences=[2]))
    assert not harness.operations["push"].done

    assert harness.receive(SERVER, *values(awaited, 1)) == sent(f"push {awaited}#0@2")
    assert [bytes(frame) for frame in harness.frames[-1]] == [bytes(["abc".index(awaited)]) * SIZE]
    harness.receive(SERVER, Ack(sequences=[3]))
    assert harness.error("push") is None
    assert sum(harness.released) == 3 * SIZE
    assert is_empty(harness)


def test_a_push_does_not_wait_for_the_pull_of_its_own_round():
    """A second thread's pull can overtake a push that waits for room."""
    harness = Harness()
    harness.submit("pull", bucket_pull("abc", 1))
    assert harness.submit("push", bucket_push("abc", 1)) == sent("push a#0@1", "push b#0@1", "push c#0@1")


def test_the_pull_of_another_key_splits_nothing():
    harness = Harness()
    harness.submit("other", pull("z", 1), bucket_pull("xy", 1))
    assert harness.submit("both", bucket_push("ab", 2), bucket_pull("ab", 2)) == sent(
        "push [a@2 b@2]", "pull [a@2 b@2]"
    )


@pytest.mark.parametrize("name", "ab")
def test_pushes_of_any_key_wait_in_order_for_the_pull_of_its_bucket(name):
    harness, part = Harness(), bucket_pull("ab", 1)
    harness.submit("pull", part)
    assert harness.submit("pushes", push(name, 2), push("z", 2), push(name, 3)) == sent("push z#0@2")
    assert harness.receive(SERVER, *answer(part)) == sent(f"push {name}#0@2", f"push {name}#0@3")


def test_pipelined_rounds_of_a_bucket_keep_the_order_of_each_key():
    harness, parts = Harness(), [bucket_pull("ab", number) for number in (1, 2, 3)]
    harness.submit("first", bucket_push("ab", 1), parts[0])
    assert harness.submit("second", bucket_push("ab", 2), parts[1]) == sent("pull a#0@2", "pull b#0@2")
    assert harness.submit("third", bucket_push("ab", 3), parts[2]) == sent("pull a#0@3", "pull b#0@3")

    assert harness.receive(SERVER, *answer(parts[0])) == sent("push a#0@2", "push b#0@2")
    assert harness.receive(SERVER, *values("b", 2)) == sent("push b#0@3")
    assert harness.receive(SERVER, *values("a", 2)) == sent("push a#0@3")
    for name in "ab":
        harness.receive(SERVER, *values(name, 3))
    harness.receive(SERVER, Ack(sequences=[message.sequence for message in harness.messages]))

    assert [harness.error(name) for name in harness.operations] == [None] * 3
    assert list(map(pulled, parts)) == [[1, 2], [2, 2], [3, 3]]
    assert sum(harness.released) == 6 * SIZE
    assert is_empty(harness)


@pytest.mark.parametrize("earlier", [lambda: pull("b", 1), lambda: bucket_pull("xb", 1)], ids=["single", "bucket"])
def test_a_pull_is_split_if_one_of_its_keys_is_being_pulled(earlier):
    harness = Harness()
    harness.submit("earlier", earlier())
    assert harness.submit("pull", bucket_pull("ab", 1)) == sent("pull a#0@1", "pull b#0@1")


def test_an_answer_without_a_version_splits_a_pull():
    harness, part = Harness(), bucket_pull("ab", 1)
    harness.submit("pull", part)
    harness.submit("push", bucket_push("ab", 2))
    for _ in range(2):  # it may be repeated
        assert harness.receive(SERVER, *split_notice(part)) == []

    assert harness.receive(SERVER, *values("b", 1)) == sent("push b#0@2")
    assert not harness.operations["pull"].done
    assert pulled(part) == [0, 1]
    assert harness.receive(SERVER, *values("a", 1)) == sent("push a#0@2")
    assert harness.error("pull") is None
    assert pulled(part) == [1, 1]
    assert harness.session.answered_bytes == 2 * SIZE


def test_the_late_answer_to_an_abandoned_bucket_is_not_taken_for_another():
    harness, abandoned, part = Harness(), bucket_pull("ab", 1), bucket_pull("ac", 1)
    harness.submit("abandoned", abandoned, deadline=1.0)
    harness.tick(1.0)
    harness.submit("pull", part)
    for late in (answer(abandoned), split_notice(abandoned)):
        harness.receive(SERVER, *late)
    assert pulled(part) == [0, 0]
    harness.receive(SERVER, *answer(part))
    assert harness.error("pull") is None


# --- messages ---------------------------------------------------------------------------------------------------------


def messages_of(*parts, is_far=False):
    session = Session(Config(num_workers=2, num_servers=1), 1, 1)
    session.note_distance(SERVER, is_far)
    session.queue(Operation("test", 60.0, len(parts)), parts, 0.0)
    return session.send_queued(0.0)


def test_a_push_carries_its_pull_and_the_frames_of_both():
    part = pull("a", 1)
    part.frames = [b"row numbers"]
    (send,) = messages_of(push("a", 1), part)
    assert (send.message.sequence, send.message.pull.sequence) == (1, 2)
    assert send.message.pull.entries == [part.entry]
    assert send.frames == [bytes(SIZE), b"row numbers"]


@pytest.mark.parametrize(("keys", "is_far", "count"), [(2, False, 1), (2, True, 2), (MAX_CARRIED + 1, False, 2)])
def test_a_pull_has_its_own_message_on_a_far_link_or_with_many_keys(keys, is_far, count):
    assert len(messages_of(bucket_push(range(keys), 1), bucket_pull(range(keys), 1), is_far=is_far)) == count


@pytest.mark.parametrize(("more", "count"), [(0, 1), (1, 2)])
def test_the_keys_of_buckets_count_toward_the_limit_of_a_message(more, count):
    assert len(messages_of(bucket_push(range(MAX_ENTRIES - 2 + more), 1), bucket_push("ab", 1))) == count


@pytest.mark.parametrize("late", [answer, split_notice])
def test_buckets_are_sent_again_on_a_new_connection_and_pulled_key_by_key(late):
    """What the old connection has brought may be read after the repeat. The new answers must fit in any case."""
    harness, part = Harness(), bucket_pull("ab", 1)
    harness.submit("both", bucket_push("ab", 1), part)
    harness.submit("next", push("b", 2))
    assert harness.unreachable(SERVER) == sent("reconnect", "push [a@1 b@1]", "pull a#0@1", "pull b#0@1")
    assert harness.messages[2] == harness.messages[0]

    assert harness.receive(SERVER, *late(part)) == []
    harness.receive(SERVER, Ack(sequences=[1]))
    harness.receive(SERVER, *values("a", 1))
    assert harness.receive(SERVER, *values("b", 1)) == sent("push b#0@2")
    assert harness.error("both") is None
    assert pulled(part) == [1, 1]


def test_only_the_unanswered_keys_of_a_split_pull_are_asked_for_again():
    harness, part = Harness(), bucket_pull("abc", 1)
    harness.submit("pull", part)
    harness.receive(SERVER, *split_notice(part))
    harness.receive(SERVER, *values("a", 1))
    assert harness.unreachable(SERVER) == sent("reconnect", "pull b#0@1", "pull c#0@1")


# --- failures ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_split", [False, True])
@pytest.mark.parametrize("times_out", [False, True])
def test_an_ended_pull_writes_nothing_and_lets_pushes_go(times_out, is_split):
    harness, part, what = Harness(), bucket_pull("ab", 1), "pull of keys 'a', 'b'"
    harness.submit(what, part, deadline=1.0 if times_out else 60.0)
    harness.submit("push", push("b", 2))
    if is_split:
        harness.receive(SERVER, *split_notice(part))

    if times_out:
        lines = harness.tick(1.0)
        assert isinstance(harness.error(what), OperationTimeoutError)
        assert harness.error(what).text.startswith(f"{what} did not finish within 1.0 s: no response yet from {SERVER}")
    else:
        harness.session.fail(harness.operations[what], KVStoreError("interrupted"))
        lines = []
    for late in (answer(part), values("a", 1), values("b", 1)):
        lines += harness.receive(SERVER, *late)

    assert pulled(part) == [0, 0]
    assert lines == sent("push b#0@2")
    harness.receive(SERVER, Ack(sequences=[2]))
    assert is_empty(harness)


def test_a_push_that_times_out_behind_a_bucket_names_the_server():
    harness = Harness()
    harness.submit("pull", bucket_pull("ab", 1))
    harness.submit("push", push("b", 2), deadline=1.0)
    harness.tick(1.0)
    assert f"no response yet from {SERVER}" in harness.error("push").text


def test_an_answer_of_the_wrong_size_writes_nothing():
    harness, part = Harness(), bucket_pull("ab", 1)
    harness.submit("pull", part)
    harness.receive(SERVER, *answer(part, SIZE))
    assert isinstance(harness.error("pull"), ProtocolError)
    assert pulled(part) == [0, 0]
    assert is_empty(harness)


@pytest.mark.parametrize("make", [bucket_push, bucket_pull])
@pytest.mark.parametrize(("key", "number", "hit"), [("b", 1, ["ab"]), ("c", 1, ["cd"]), ("b", 2, []), ("z", 1, [])])
def test_a_failure_hits_only_the_bucket_that_has_its_key_and_round(make, key, number, hit):
    harness = Harness()
    operations = {names: Operation(names, 60.0, 1) for names in ("ab", "cd")}
    for names, operation in operations.items():
        harness.session.queue(operation, [make(names, 1)], 0.0)
    assert len(harness.session.send_queued(0.0)) == 1

    harness.receive(SERVER, failed(1, ChunkEntry(key, 0, number, 1)))
    assert [names for names, operation in operations.items() if operation.done] == hit


def test_a_lost_server_gives_back_the_room_of_split_and_waiting_pushes():
    harness = Harness()
    harness.submit("pull", bucket_pull("ab", 1))
    harness.submit("push", bucket_push("abc", 2))
    harness.session.fail_server(0, LOST)
    assert [repr(harness.error(name)) for name in harness.operations] == [repr(LOST)] * 2
    assert sum(harness.released) == 3 * SIZE
    assert is_empty(harness)
