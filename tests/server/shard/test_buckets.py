"""Small keys that a server holds and sums together get the answers and the state of keys that it sums one by one."""

import numpy as np
import pytest

from kvstore.compression.kernels.reference.twobit import packed_size
from kvstore.errors import PeerLostError, ProtocolError
from kvstore.network.messages import (
    Awaited,
    ChunkEntry,
    Declare,
    KeyEntry,
    Pull,
    Push,
    PushEntry,
    ReadState,
    SetLearningRate,
)
from kvstore.network.messages.data import PullBucket, PushBucket
from kvstore.server.shard import buckets
from kvstore.server.shard.buckets import MAX_HOLD_SECONDS
from kvstore.server.shard.stored import JOINT
from kvstore.shared_types import Failure
from kvstore.values.update_terms import UpdateTerms
from tests.server.shard.conftest import f

SIZES = {f"k{number}": 1 + 5 * number for number in range(12)}
PAIR = ("k0", "k1")
"""The keys of the tests that use one bucket. They have seven elements together."""


def new_shard(make_shard, optimizer=False, min_workers=0, **facts):
    shard = make_shard()
    shard.shard.quorum.min_workers = min_workers
    for key, size in SIZES.items():
        shard.declare(0, key, (size,), **facts)
        shard.assign(key, np.ones(size, np.float32), **facts)
        shard.declare(1, key, (size,), **facts)
    if optimizer:
        shard.set_optimizer(0, "adam", wd=0.1, lr_mult={"k3": 0, "k1*": 2})
    return shard


@pytest.fixture
def shard(make_shard):
    return new_shard(make_shard)


@pytest.fixture
def summed(monkeypatch):
    """The number of keys of each sum that was taken in one pass."""
    counts = []
    sum_payloads = buckets.sum_payloads

    def counting(payloads, elements):
        counts.append(len(elements))
        return sum_payloads(payloads, elements)

    monkeypatch.setattr(buckets, "sum_payloads", counting)
    return counts


def push(shard, rank, pushes):
    """Send (entry, frame) pairs in one message. Return all answers but its acknowledgement."""
    entries, frames = zip(*pushes, strict=True)
    sequence = shard.next()
    lines = shard.send(rank, Push(sequence=sequence, rank=rank, entries=list(entries)), *frames)
    lines.remove(f"w{rank} ack {sequence}")
    return lines


def filled(value, number=1, keys=PAIR):
    """Return uncompressed pushes of single keys."""
    return [(PushEntry(key, 0, number, "none"), np.full(SIZES[key], value, np.float32).tobytes()) for key in keys]


def as_bucket(pushes):
    entries, frames = zip(*pushes, strict=True)
    bucket = PushBucket(
        keys=[entry.key for entry in entries],
        rounds=[entry.round for entry in entries],
        sizes=list(map(len, frames)),
        thresholds=[entry.meta["threshold"] for entry in entries if entry.meta],
    )
    first = entries[0]
    return [(PushEntry(first.key, 0, first.round, first.codec, terms=first.terms, bucket=bucket), b"".join(frames))]


def push_bucket(shard, rank, value, number=1, keys=PAIR):
    return push(shard, rank, as_bucket(filled(value, number, keys)))


def send_pull(shard, rank, bucket, timeout=10.0):
    entry = ChunkEntry("k0", 0, max(bucket.rounds, default=0), 1, bucket=bucket)
    return shard.send(rank, Pull(sequence=shard.next(), rank=rank, entries=[entry], timeout=timeout))


def pull_bucket(shard, rank, number=1, timeout=10.0):
    return send_pull(shard, rank, PullBucket(shard.next(), list(PAIR), [number] * 2, [1, 1], [0, 0]), timeout)


def in_one_frame(rank, value, number=1):
    return [f"w{rank} k0@{number} {[float(value)] * 7}"]


def was_split(rank, number=1):
    return [f"w{rank} k0@{number} []"]


def key_by_key(rank, value, number=1):
    return [f"w{rank} {key}@{number} {[float(value)] * SIZES[key]}" for key in PAIR]


def state_of(shard):
    found = []
    for stored in shard.shard.stored.values():
        chunk = stored.chunks[0]
        state = {name: array.tobytes() for name, array in (chunk.state or {}).items()}
        counts = chunk.step, chunk.version, chunk.done[JOINT], list(chunk.open), list(chunk.failures)
        found.append((stored.status(), chunk.value.tobytes(), state, counts))
    return found


# --- the same results as single keys ----------------------------------------------------------------------------------


def random_push(random, key, number, codec, terms):
    fault = random.random()
    if codec == "none":
        values = random.standard_normal(SIZES[key] + (fault < 0.01), np.float32)
        return PushEntry(key, 0, number, "none", terms=terms), values.tobytes()
    threshold = -1.0 if fault < 0.01 else float(random.choice([0.3, 0.3, 0.3, 0.5]))
    frame = random.bytes(packed_size(SIZES[key]) + (fault > 0.99))
    return PushEntry(key, 0, number, "2bit", {"threshold": threshold}, terms=terms), frame


def random_messages(random, rounds, codec, terms):
    """Return one rank's messages of a round: usually one bucket, else other buckets, single keys or a refusal."""
    codec = "none" if random.random() < 0.05 else codec
    pushes = [random_push(random, key, number, codec, terms) for key, number in rounds.items()]
    way = random.random()
    if way < 0.6:
        return [as_bucket(pushes)]
    if way < 0.7:
        return [as_bucket(pushes[3:]), as_bucket(pushes[:3])]
    if way < 0.75:
        first = pushes[0][0]
        refusal = PushEntry(first.key, 0, first.round, "none", failure=Failure("NonFiniteError", "NaN"))
        return [[(refusal, b""), *as_bucket(pushes[1:])]]
    pushes = [pushes[index] for index in random.permutation(len(pushes))]
    return [pushes] if way < 0.9 else [pushes[:2], pushes[2:]]


def random_program(shard, seed):
    """Run rounds with skipped keys, repeated messages, bad pushes and long waits. Return all that workers can see."""
    random = np.random.default_rng(seed)
    rounds = dict.fromkeys(SIZES, 0)
    seen = []
    for _ in range(20):
        keys = [key for key in SIZES if random.random() < 0.97]
        rounds |= {key: rounds[key] + 1 for key in keys}
        codec = str(random.choice(["none", "2bit"]))
        lines = []
        for rank in random.permutation(2).tolist():
            terms = UpdateTerms(0, 0.5 + rank) if random.random() < 0.3 else None
            messages = random_messages(random, {key: rounds[key] for key in keys}, codec, terms)
            for pushes in messages * (1 + (random.random() < 0.1)):
                push(shard, rank, pushes)  # a held push is refused later than a single one; the pulls must agree
            for key in keys:
                lines += shard.pull(rank, key, rounds[key], aborts_after=rounds[key] - 1)
            if random.random() < 0.1:
                shard.tick(shard.now + 1.5)
        seen.append((sorted(line for line in lines if line.startswith(f"w{rank}")), state_of(shard)))
    return seen


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("settings", [{}, {"optimizer": True}, {"average": True}])
def test_random_rounds_equal_those_of_single_keys(make_shard, monkeypatch, summed, settings, seed):
    together = random_program(new_shard(make_shard, **settings), seed)
    assert max(summed) > 4

    summed.clear()
    monkeypatch.setattr(buckets.HeldBuckets, "_find", lambda *arguments: None)
    assert together == random_program(new_shard(make_shard, **settings), seed)
    assert not summed


def test_each_round_of_a_bucket_is_one_sum_and_one_answer(shard, summed):
    for number in (1, 2, 3):
        assert push_bucket(shard, 1, number, number) + pull_bucket(shard, 1, number) == []
        assert push_bucket(shard, 0, 10, number) == in_one_frame(1, 10 + number, number)
        assert pull_bucket(shard, 0, number) == in_one_frame(0, 10 + number, number)

    assert summed == [2, 2, 2]
    assert [shard.shard.stored[key].pulled_bytes for key in PAIR] == [6 * 4, 6 * 24]


def test_single_keys_of_one_message_are_one_sum_whose_parts_share_no_memory(shard, summed):
    push(shard, 1, filled(1, keys=SIZES))
    assert shard.pull(1, "k0", 1) == []
    assert push(shard, 0, filled(1, keys=reversed(SIZES))) == ["w1 k0@1 [2.0]"]
    assert summed == [len(SIZES)]
    assert all(stored.chunks[0].value.flags.owndata for stored in shard.shard.stored.values())


# --- holds that end early ---------------------------------------------------------------------------------------------


def test_a_key_completes_without_the_rest_of_another_ranks_bucket(shard):
    push_bucket(shard, 1, 1)
    pull_bucket(shard, 1)
    first, second = key_by_key(1, 3)
    assert push(shard, 0, filled(2, keys=["k1"])) == [*was_split(1), second]
    assert push_bucket(shard, 0, 2, keys=["k0", "k2"]) == [first]


def test_a_hold_expires_and_its_round_goes_on(shard):
    push_bucket(shard, 1, 1)
    pull_bucket(shard, 1)
    assert shard.tick(shard.now + MAX_HOLD_SECONDS / 2) == []
    assert shard.tick(shard.now + MAX_HOLD_SECONDS) == was_split(1)
    assert push_bucket(shard, 0, 2) == key_by_key(1, 3)


def test_repeated_messages_count_once(shard):
    push_bucket(shard, 1, 1)
    push_bucket(shard, 1, 1)
    push_bucket(shard, 0, 2)
    push_bucket(shard, 1, 10, number=2)
    push_bucket(shard, 0, 2)  # its acknowledgement was lost, and the next round is held by now
    assert pull_bucket(shard, 0) == in_one_frame(0, 3)

    push_bucket(shard, 0, 20, number=2)
    assert pull_bucket(shard, 0, 2) == in_one_frame(0, 30, 2)


def test_an_elastic_job_completes_a_held_round_without_a_lost_worker(make_shard, summed):
    shard = new_shard(make_shard, min_workers=1)
    push_bucket(shard, 0, 7)
    pull_bucket(shard, 0)
    assert shard.gone(1) == was_split(0) + key_by_key(0, 7)
    with pytest.raises(PeerLostError):
        push_bucket(shard, 1, 100, number=2)

    push_bucket(shard, 0, 8, number=2)
    assert pull_bucket(shard, 0, 2) == in_one_frame(0, 8, 2)
    assert summed == [2]


def test_a_joiner_is_awaited_only_in_the_keys_that_it_has_entered(make_shard):
    shard = new_shard(make_shard, min_workers=1)
    shard.gone(1)
    push_bucket(shard, 0, 7)
    entry = KeyEntry("k1", (SIZES["k1"],), dtype="float32", epoch=1, sync=True, round=1)
    shard.send(1, Declare(sequence=1, rank=1, entries=[entry], timeout=1.0, incarnation=1, enters=True))

    push_bucket(shard, 0, 8, number=2)
    assert pull_bucket(shard, 0, 2) == [*was_split(0, 2), "w0 k0@2 [8.0]"]
    assert push(shard, 1, filled(1, 2, ["k1"])) == key_by_key(0, 9, 2)[1:]


def test_a_checkpoint_after_a_loss_has_the_held_pushes(shard):
    push_bucket(shard, 0, 7)
    shard.gone(1)
    shard.send(0, ReadState(sequence=shard.next(), rank=0, key="k0", chunk=0, round=1, timeout=1.0))
    assert shard.shard.stored["k0"].chunks[0].value.tolist() == [7]


def test_a_periodic_checkpoint_sees_each_key_at_its_round(shard):
    push_bucket(shard, 0, 1)
    chunk = shard.shard.stored["k0"].chunks[0]
    taken = []
    chunk.after_round = lambda: taken.append((chunk.round, chunk.value.tolist()))
    push_bucket(shard, 1, 2)
    assert taken == [(1, [3])]


def test_a_held_round_belongs_to_the_optimizer_before_it(shard):
    shard.set_optimizer(0, "sgd", learning_rate=1.0)
    push_bucket(shard, 0, 1)
    assert shard.set_optimizer(0, "sgd", turn=2, learning_rate=100.0) == []
    assert push_bucket(shard, 1, 2) == [f"w0 ack {shard.sequence - 1}"]
    assert pull_bucket(shard, 0) == in_one_frame(0, 1 - 3)


def test_a_new_learning_rate_applies_to_a_held_round(shard, summed):
    shard.set_optimizer(0, "sgd", learning_rate=1.0)
    push_bucket(shard, 1, 1)
    shard.send(0, SetLearningRate(sequence=shard.next(), rank=0, learning_rate=2.0))
    push_bucket(shard, 0, 2)
    assert pull_bucket(shard, 0) == in_one_frame(0, 1 - 2 * 3)
    assert summed == [2]


def test_an_assignment_waits_for_a_held_round(shard):
    push_bucket(shard, 0, 1)
    assert shard.assign("k0", f(50), epoch=2, round=1) == []
    push_bucket(shard, 1, 2)
    assert pull_bucket(shard, 1) == [f"w1 k0@1 {[50.0] + [3.0] * 6}"]


@pytest.mark.parametrize("change", ["assignment", "single key", "other bucket"])
def test_a_remembered_answer_is_forgotten_when_a_value_changes(shard, change):
    for rank in (0, 1):
        push_bucket(shard, rank, 1)
    assert pull_bucket(shard, 0) == in_one_frame(0, 2)

    if change == "assignment":
        shard.assign("k1", np.full(6, 50, np.float32), epoch=2, round=1)
    for rank in (0, 1):
        if change == "single key":
            push(shard, rank, filled(25, 2, ["k1"]))
        if change == "other bucket":
            push(shard, rank, as_bucket(filled(25, 2, ["k1"]) + filled(25, 1, ["k2"])))
    assert pull_bucket(shard, 1) == [f"w1 k0@1 {[2.0] + [50.0] * 6}"]


def test_the_next_round_of_a_bucket_goes_to_a_key_that_was_assigned_meanwhile(shard):
    for rank in (0, 1):
        push_bucket(shard, rank, 1)
    shard.assign("k0", f(50), epoch=2, round=1)
    for rank in (0, 1):
        push_bucket(shard, rank, 2, number=2)
    assert shard.pull(0, "k0", 2) == ["w0 k0@2 [4.0]"]


# --- errors -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("pulls_bucket", [False, True])
def test_a_timeout_names_the_key_and_only_the_worker_that_has_not_pushed(shard, pulls_bucket):
    push_bucket(shard, 1, 1)
    if pulls_bucket:
        pull_bucket(shard, 1, timeout=0.1)
    else:
        shard.pull(1, "k0", 1, timeout=0.1)

    failure = next(line for line in shard.tick(shard.now + 0.2) if "failed" in line)
    assert "pull of key 'k0'" in failure
    assert "is missing the push of worker 0 (" in failure


def test_a_worker_is_told_once_that_a_pull_waits_for_it(shard):
    push_bucket(shard, 1, 1)
    pull_bucket(shard, 1)
    shard.shard.tick(shard.now + 2)
    notices = [[(sent.to, sent.message) for sent in shard.shard.tick(shard.now + later)] for later in (4, 6, 7)]
    assert notices == [[], [("w0", Awaited(rank=1, key="k0"))], []]


def test_a_payload_of_the_wrong_size_aborts_only_its_own_key(shard):
    push(shard, 1, as_bucket([*filled(1, keys=["k0"]), (PushEntry("k1", 0, 1, "none"), bytes(4))]))
    push_bucket(shard, 0, 2)
    failure, *answers = pull_bucket(shard, 0)
    assert "PayloadError" in failure and "'k1'" in failure
    assert answers == [*was_split(0), "w0 k0@1 [3.0]"]


@pytest.mark.parametrize(
    ("bucket", "size"),
    [
        (PushBucket([], [], [], []), 0),
        (PushBucket(["k0", "k0"], [1, 1], [4, 4], []), 8),
        (PushBucket(["k0", "k1"], [1], [4, 24], []), 28),
        (PushBucket(["k0", "k1"], [1, 1], [4], []), 4),
        (PushBucket(["k0", "k1"], [1, 1], [4, 24], [0.5]), 28),
        (PushBucket(["k0", "k1"], [1, 1], [4, 24], []), 24),
        (PushBucket(["k0", "k1"], [1, 1], [4, 24], []), 32),
    ],
)
def test_a_message_with_a_malformed_bucket_changes_nothing(shard, bucket, size):
    push_bucket(shard, 1, 1)
    before = state_of(shard)
    with pytest.raises(ProtocolError, match="bucket"):
        push(shard, 0, [*as_bucket(filled(100)), (PushEntry("k0", 0, 1, "none", bucket=bucket), bytes(size))])
    assert state_of(shard) == before

    push_bucket(shard, 0, 2)
    assert pull_bucket(shard, 0) == in_one_frame(0, 3)


@pytest.mark.parametrize(
    "bucket",
    [
        PullBucket(1),
        PullBucket(1, ["k0", "k0"], [0, 0], [1, 1], [0, 0]),
        PullBucket(1, ["k0", "k1"], [], [1, 1], [0, 0]),
        PullBucket(1, ["k0", "k1"], [0, 0], [1], [0, 0]),
        PullBucket(1, ["k0", "k1"], [0, 0], [1, 1], [0, 0, 0]),
    ],
)
def test_the_pull_of_a_malformed_bucket_is_refused(shard, bucket):
    before = state_of(shard)
    with pytest.raises(ProtocolError, match="bucket"):
        send_pull(shard, 0, bucket)
    assert state_of(shard) == before


@pytest.mark.parametrize("value", [np.ones(65, np.float32), np.ones(2, np.int32)], ids=["two chunks", "other dtype"])
def test_keys_that_cannot_share_a_frame_are_answered_one_by_one(shard, value):
    shard.assign("other", value)
    lines = send_pull(shard, 0, PullBucket(1, ["k0", "other"], [0, 0], [1, 1], [0, 0]))
    assert lines[:2] == [*was_split(0, 0), "w0 k0@0 [1.0]"]
