"""A shard by its messages: rounds, waits, refusals, errors about lost workers, and invalid messages."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest import mock

import numpy as np
import pytest

from kvstore.compression.policy import CompressionPolicy, policy_to_json
from kvstore.compression.registry import codec_named
from kvstore.errors import (
    CheckpointError,
    ConfigError,
    KeyNotInitializedError,
    KVStoreError,
    MismatchError,
    ProtocolError,
    UnknownNameError,
)
from kvstore.network.messages import (
    Assign,
    AssignEntry,
    ChunkEntry,
    Declare,
    KeyEntry,
    Pull,
    Push,
    PushEntry,
    ReadState,
    SetCompression,
    SetLearningRate,
    SetOptimizer,
    State,
    Values,
    WriteState,
)
from kvstore.network.messages.rows import ROWS, RowQuery
from kvstore.runtime.state_machine import Send
from kvstore.server.shard.dense import DenseChunk
from kvstore.server.shard.push_pull import MAX_ACK_ROUNDS_AHEAD
from kvstore.server.shard.updates import MAX_ROUNDS_AHEAD
from kvstore.shared_types import OnStale
from kvstore.values.digests import ZEROS
from kvstore.values.magnitude import Magnitude
from kvstore.values.rows import Rows, rows_to_frame
from tests.server.shard.conftest import f

# --- rounds -----------------------------------------------------------------------------------------------------------


def test_infinities_that_meet_are_no_warning(w: Any) -> None:
    """pytest makes errors of warnings. Whether infinity may be pushed is decided at the workers."""
    w.push(0, "w", 1, f(np.inf, 1))
    w.push(1, "w", 1, f(-np.inf, 1))
    assert w.pull(0, "w", 1) == ["w0 w@1 [nan, 2.0]"]


def test_round_is_complete_with_the_last_push(w: Any) -> None:
    assert w.push(1, "w", 1, f(1, 2)) == ["w1 ack 2"]
    assert w.pull(1, "w", 1) == []
    assert w.pull(0, "w", 0) == ["w0 w@0 [0.0, 0.0]"]
    assert w.push(0, "w", 1, f(10, 20)) == ["w0 ack 5", "w1 w@1 [11.0, 22.0]"]


def test_early_rounds_are_queued(w: Any) -> None:
    for number in (3, 1, 2):
        w.push(0, "w", number, f(number, 0))
        w.pull(0, "w", number)
    assert w.push(1, "w", 3, f(0, 3)) == ["w1 ack 8"]
    assert w.push(1, "w", 2, f(0, 2)) == ["w1 ack 9"]
    sent = w.push(1, "w", 1, f(0, 1))
    assert sent[0] == "w1 ack 10"
    assert w.pull(1, "w", 3) == ["w1 w@3 [3.0, 3.0]"]


def test_repeated_push_is_acknowledged_and_not_applied(w: Any) -> None:
    w.push(0, "w", 1, f(1, 1))
    assert w.push(0, "w", 1, f(9, 9)) == ["w0 ack 3"]
    w.push(1, "w", 1, f(1, 1))
    assert w.push(1, "w", 1, f(9, 9)) == ["w1 ack 5"]
    assert w.pull(0, "w", 1) == ["w0 w@1 [2.0, 2.0]"]
    assert w.shard.stored["w"].status()["rounds"] == 1


def test_average(w: Any) -> None:
    w.assign("mean", f(0, 0), average=True)
    w.push(0, "mean", 1, f(1, 2))
    w.push(1, "mean", 1, f(2, 2))
    assert w.pull(0, "mean", 1) == ["w0 mean@1 [1.5, 2.0]"]


def test_refused_push_aborts_the_round_for_all(w: Any) -> None:
    """The others' pushes of that round were kept for the refusing rank's next one: sums mixed steps ever after."""
    w.push(0, "w", 1, f(1, 1))
    assert w.pull(0, "w", 1) == []
    assert w.refuse(1, "w", 1) == ["w0 failed 3: NonFiniteError rank 1 has NaN", "w1 ack 4"]
    assert w.push(1, "w", 1, f(9, 9)) == ["w1 ack 5"], "too late"
    assert w.pull(1, "w", 1, aborts_after=1) == ["w1 w@1 [0.0, 0.0]"], (
        "who knows that it is aborted gets the value as it is"
    )
    w.push(0, "w", 2, f(1, 1))
    w.push(1, "w", 2, f(2, 2))
    assert w.pull(0, "w", 2, aborts_after=1) == ["w0 w@2 [3.0, 3.0]"]
    assert w.pull(1, "w", 2) == ["w1 failed 10: NonFiniteError rank 1 has NaN"], "who did not pull before gets it now"
    assert w.refuse(1, "w", 2) == ["w1 ack 11"]
    assert w.pull(0, "w", 2, aborts_after=1) == ["w0 w@2 [3.0, 3.0]"], "a refusal of an applied round changes nothing"


def test_aborted_round_is_reported_before_the_last_push_and_complete_with_it(w: Any) -> None:
    assert w.refuse(0, "w", 1) == ["w0 ack 2"]
    assert w.pull(1, "w", 1) == ["w1 failed 3: NonFiniteError rank 0 has NaN"]
    assert w.push(0, "w", 2, f(1, 1)) == ["w0 ack 4"]
    assert w.pull(0, "w", 1, aborts_after=1) == []
    assert w.push(1, "w", 1, f(9, 9)) == ["w1 ack 6", "w0 w@1 [0.0, 0.0]"]
    w.push(1, "w", 2, f(1, 1))
    assert w.pull(1, "w", 2, aborts_after=1) == ["w1 w@2 [2.0, 2.0]"]


def test_damaged_push_aborts_the_round_for_all(w: Any) -> None:
    """Its worker had counted the round and never pushed it again, so it never ended."""
    w.push(0, "w", 1, f(1))
    w.push(1, "w", 1, f(1, 1))
    for rank in (0, 1):
        (failed,) = w.pull(rank, "w", 1)
        assert "PayloadError key 'w', chunk 0, rank 0" in failed
        w.push(rank, "w", 2, f(2, 2))
    assert w.pull(0, "w", 2, aborts_after=1) == ["w0 w@2 [4.0, 4.0]"]


@pytest.mark.parametrize(
    ("key", "number", "value", "error"),
    [
        ("nothing", 1, f(1, 1), "KeyNotInitializedError chunk 0 of key 'nothing' is not on this server"),
        ("w", 1, f(1), "PayloadError key 'w', chunk 0, rank 0: the payload has 4 bytes, but 2 elements require 8"),
    ],
)
def test_failure_of_a_pushed_chunk_comes_before_the_acknowledgement(
    w: Any, key: str, number: int, value: Any, error: str
) -> None:
    failed, acknowledged = w.push(0, key, number, value)
    assert failed.startswith(f"w0 failed 2: {error}")
    assert acknowledged == "w0 ack 2"
    assert w.shard.stored["w"].status()["received_bytes"] == 0


def test_good_chunks_of_a_message_stand_beside_bad_ones(w: Any) -> None:
    entries = [PushEntry("nothing", 0, 1, "none"), PushEntry("w", 0, 1, "none")]
    w.send(0, Push(sequence=50, rank=0, entries=entries), f(1, 1), f(1, 1))
    w.push(1, "w", 1, f(1, 1))
    assert w.pull(0, "w", 1) == ["w0 w@1 [2.0, 2.0]"]


def test_unknown_codec_is_refused(w: Any) -> None:
    (failed, _) = w.push(0, "w", 1, f(1, 1), codec="zip")
    assert "UnknownNameError" in failed
    assert "2bit" in failed


def test_compressed_integers_are_refused(make_shard: Callable[[], Any]) -> None:

    harness = make_shard()
    harness.assign("count", np.zeros(4, np.int32))
    (failed, _) = harness.push(0, "count", 1, b"\xff\0\0\0", codec="2bit", threshold=0.5)
    assert (
        "ProtocolError rank 0 pushed key 'count', which has dtype int32, as 2bit: integers must be sent uncompressed"
    ) in failed


# --- waits ------------------------------------------------------------------------------------------------------------


def test_waiting_pull_ends_at_its_deadline_and_names_the_missing_ranks(w: Any) -> None:
    w.pull(0, "w", 1, timeout=5.0)
    assert w.tick(104.9) == []
    assert w.tick(105.0) == [
        "w0 failed 2: OperationTimeoutError pull of key 'w' waited 5.0 s on the server: "
        "round 1 is missing the push of worker 0, 1 (KVSTORE_TIMEOUT sets the limit)"
    ]
    w.push(0, "w", 1, f(1, 1))
    w.pull(0, "w", 1, timeout=5.0)
    assert w.tick(110.0) == [
        "w0 failed 4: OperationTimeoutError pull of key 'w' waited 5.0 s on the server: "
        "round 1 is missing the push of worker 1 (KVSTORE_TIMEOUT sets the limit)"
    ]
    assert w.tick(200.0) == []


def test_pull_before_init_waits_for_the_value(make_shard: Callable[[], Any]) -> None:

    harness = make_shard()
    assert harness.pull(1, "w", 0) == []
    assert harness.assign("w", f(7, 7)) == ["w0 ack 2", "w1 w@0 [7.0, 7.0]"]


def test_declaration_waits_for_every_chunk_of_a_key(make_shard: Callable[[], Any]) -> None:
    """It was answered at the first of several messages, and the pushes that followed found no chunk."""
    harness = make_shard()
    value = np.zeros(100, np.float32)
    assert harness.declare(1, "w", (100,)) == []
    assert harness.assign("w", value, chunk=0) == ["w0 ack 2"]
    assert harness.assign("w", value, chunk=1) == ["w0 ack 3"]
    assert harness.declare(0, "w", (100,)) == ["w0 ack 4", "w1 declared 1 [False]"]


def test_declaration_that_differs_is_refused(w: Any) -> None:
    w.declare(0, "w")
    assert w.declare(1, "w") == ["w1 declared 3 [False]"]
    cases: list[tuple[dict[str, Any], str]] = [
        (
            {"shape": (3,)},
            "ArrayError key 'w': worker 1 passed shape (3,) and dtype float32, but worker 0 passed (2,) and float32",
        ),
        (
            {"dtype": "int32"},
            "ArrayError key 'w': worker 1 passed shape (2,) and dtype int32, but worker 0 passed (2,) and float32",
        ),
        ({"sync": False}, "MismatchError key 'w': rank 1 created its store with sync=False, rank 0 with sync=True"),
        (
            {"average": True},
            "MismatchError key 'w': rank 1 created its store with average=True, rank 0 with average=False",
        ),
    ]
    for facts, text in cases:
        (line,) = w.declare(1, "w", **facts)
        assert line.partition(": ")[2] == text


def test_second_init_changes_nothing(w: Any) -> None:
    assert w.assign("w", f(9, 9)) == ["w0 ack 2"], "as a repeat of the first one"
    w.assign("w", f(5, 5), epoch=2)
    assert w.pull(0, "w", 0, epoch=2) == ["w0 w@0 [5.0, 5.0]"]
    with pytest.raises(KVStoreError, match="already initialized"):
        w.assign("w", f(9, 9))


def test_broadcast_waits_for_the_rounds_before_it(w: Any) -> None:
    w.push(0, "w", 1, f(1, 1))
    assert w.assign("w", f(5, 5), epoch=2, round=1) == []
    w.pull(0, "w", 1, epoch=2)
    assert w.push(1, "w", 1, f(1, 1)) == ["w1 ack 5", "w0 ack 3", "w0 w@1 [5.0, 5.0]"]
    w.push(0, "w", 2, f(1, 1))
    w.push(1, "w", 2, f(1, 1))
    assert w.pull(1, "w", 2, epoch=2) == ["w1 w@2 [2.0, 2.0]"]


def test_broadcast_that_waits_in_vain_says_so(w: Any) -> None:
    w.assign("w", f(5, 5), epoch=2, round=1)
    (line,) = w.tick(111.0)
    assert line == (
        "w0 failed 2: OperationTimeoutError broadcast of key 'w': earlier rounds did not complete "
        "(KVSTORE_TIMEOUT sets the limit)"
    )


@pytest.mark.parametrize(
    ("lost", "error"),
    [
        (
            True,
            "PeerLostError worker 1 was lost (last heartbeat 15.0 s earlier) after round 0 of key 'w'; "
            "round 1 cannot complete",
        ),
        (
            False,
            "PeerLeftError worker 1 left after round 0 of key 'w', so round 1 cannot complete: "
            "all workers must run the same number of rounds",
        ),
    ],
)
def test_waits_for_a_worker_that_is_out_end(w: Any, lost: bool, error: str) -> None:
    w.push(0, "w", 1, f(1, 1))
    w.pull(0, "w", 1)
    assert w.gone(1, lost) == [f"w0 failed 3: {error}"]
    assert w.gone(1, lost) == []
    assert w.pull(0, "w", 1) == [f"w0 failed 4: {error}"]
    assert w.pull(0, "w", 0) == ["w0 w@0 [0.0, 0.0]"]


def test_what_a_lost_worker_has_pushed_still_counts(w: Any) -> None:
    w.push(1, "w", 1, f(1, 1))
    w.gone(1)
    w.push(0, "w", 1, f(1, 1))
    assert w.pull(0, "w", 1) == ["w0 w@1 [2.0, 2.0]"]


def test_waits_for_rank_0_end_when_it_is_lost(make_shard: Callable[[], Any]) -> None:

    harness = make_shard()
    harness.pull(1, "w", 0)
    harness.declare(1, "w")
    assert harness.set_optimizer(1, "sgd") == []
    errors = [line.partition(": ")[2] for line in harness.gone(0)]
    assert errors == [
        "PeerLostError worker 0 was lost before it initialized key 'w'",
        "PeerLostError worker 0 was lost before it initialized key 'w'",
        "PeerLostError worker 0 was lost before it called set_optimizer",
    ]


@pytest.mark.parametrize("early", [True, False])
def test_set_optimizer_names_the_lost_worker_that_earlier_rounds_lack(w: Any, early: bool) -> None:
    """It waited for its whole deadline, and said that earlier rounds did not complete."""
    w.push(0, "w", 1, f(1, 1))
    lost = "PeerLostError worker 1 was lost (last heartbeat 15.0 s earlier) after round 0 of key 'w'; "
    lost += "round 1 cannot complete"
    if early:
        w.gone(1)
        assert w.set_optimizer(0, "sgd") == [f"w0 failed 3: {lost}"]
    else:
        assert w.set_optimizer(0, "sgd") == []
        assert w.gone(1) == [f"w0 failed 3: {lost}"]


# --- optimizer and state ----------------------------------------------------------------------------------------------


def test_optimizer_updates_on_the_server(w: Any) -> None:
    assert w.set_optimizer(1, "sgd", learning_rate=0.5) == []
    assert w.set_optimizer(0, "sgd", learning_rate=0.5) == ["w0 ack 3", "w1 ack 2"]
    w.push(0, "w", 1, f(1, 2))
    w.push(1, "w", 1, f(1, 2))
    assert w.pull(0, "w", 1) == ["w0 w@1 [-1.0, -2.0]"]
    rate = SetLearningRate(sequence=50, rank=0, learning_rate=0.25)
    assert w.send(0, rate) == ["w0 ack 50"]
    w.push(0, "w", 2, f(1, 2))
    w.push(1, "w", 2, f(1, 2))
    assert w.pull(0, "w", 2) == ["w0 w@2 [-1.5, -3.0]"]
    assert '"learning_rate":0.25' in str(w.shard.optimizer)


def test_compression_setting_is_kept_for_people(w: Any) -> None:
    text = policy_to_json(CompressionPolicy.parse({"type": "2bit", "threshold": 2}))
    assert w.send(0, SetCompression(sequence=9, rank=0, params=text)) == ["w0 ack 9"]
    assert w.shard.compression == text
    assert w.send(0, SetCompression(sequence=10, rank=0, params=policy_to_json(None))) == ["w0 ack 10"]
    assert w.shard.compression is None


@pytest.mark.parametrize(
    "params", ["", "7", "[]", '{"type": "2bit"}', '{"params": {"type": "nonsense"}, "per_key": []}', "[" * 10_000]
)
def test_compression_that_this_server_does_not_know_is_refused(w: Any, params: str) -> None:
    with pytest.raises(ConfigError):
        w.send(0, SetCompression(sequence=9, rank=0, params=params))
    assert w.shard.compression is None


def test_pushes_far_ahead_are_acknowledged_when_their_rounds_are_near(w: Any) -> None:
    """A refused push left its round open for ever; an unbounded one filled the server's memory."""
    assert [w.push(0, "w", number, f(1, 1)) for number in range(1, MAX_ACK_ROUNDS_AHEAD + 1)] == [
        [f"w0 ack {sequence}"] for sequence in range(2, MAX_ACK_ROUNDS_AHEAD + 2)
    ]
    assert w.push(0, "w", MAX_ACK_ROUNDS_AHEAD + 1, f(1, 1)) == []
    assert w.push(0, "w", MAX_ROUNDS_AHEAD + 1, f(1, 1)) == [], "not kept either"
    assert w.push(1, "w", 1, f(1, 1))[0] == f"w0 ack {MAX_ACK_ROUNDS_AHEAD + 2}"
    for number in range(2, MAX_ACK_ROUNDS_AHEAD + 2):
        w.push(1, "w", number, f(number, 1))
    assert w.pull(0, "w", MAX_ACK_ROUNDS_AHEAD + 1) == [
        f"w0 w@{MAX_ACK_ROUNDS_AHEAD + 1} [{MAX_ACK_ROUNDS_AHEAD + 2:.1f}, 2.0]"
    ]


def test_another_attempt_at_init_replaces_the_first(make_shard: Callable[[], Any]) -> None:
    harness = make_shard()
    harness.assign("w", f(1, 1))
    harness.assign("w", f(2, 2))
    assert harness.pull(0, "w", 0) == ["w0 w@0 [2.0, 2.0]"]


def test_spread_keys_are_refused_where_the_optimizer_needs_them_whole(
    make_shard: Callable[[], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    harness = make_shard()
    monkeypatch.setattr("kvstore.optimizer.rules.Sgd.whole", True)
    harness.set_optimizer(0, "sgd")
    with pytest.raises(ConfigError, match="before init"):
        harness.assign("w", np.zeros(100, np.float32))
    harness.assign("w", np.zeros(100, np.float32), on_one_server=True)
    harness.assign("small", f(1, 1))


def test_state_is_read_and_written(w: Any) -> None:
    assert w.send(1, ReadState(sequence=8, rank=1, key="w", chunk=0)) == ["w1 State"]
    write = WriteState(sequence=9, rank=0, key="w", chunk=0, step=3, names=["value"], dtypes=["float32"])
    assert w.send(0, write, f(4, 5)) == ["w0 ack 9"]
    assert w.pull(0, "w", 0) == ["w0 w@0 [4.0, 5.0]"]
    (action,) = w.shard.receive("w1", ReadState(sequence=10, rank=1, key="w", chunk=0), (), 0.0)
    assert isinstance(action, Send)
    assert isinstance(action.message, State)
    assert (action.message.step, action.message.names) == (3, ["value"])


def test_optimizer_that_nobody_registered(w: Any) -> None:
    message = SetOptimizer(sequence=4, rank=0, turn=1, spec='{"name":"mine","params":{}}', timeout=1.0)
    (line,) = w.send(0, message)
    assert line.startswith(f"w0 failed 4: {UnknownNameError.__name__} unknown optimizer 'mine'")
    assert w.set_optimizer(0, "sgd", turn=2) == ["w0 ack 2"]
    (line,) = w.set_optimizer(1, "adam", turn=2)
    assert MismatchError.__name__ in line


def test_message_of_another_kind_is_refused(w: Any) -> None:
    with pytest.raises(ProtocolError, match="a server received an unexpected Values"):
        w.send(0, Values(entries=[]))


def test_pushes_that_came_early_survive_a_broadcast(w: Any) -> None:
    w.push(0, "w", 1, f(1, 1))
    w.push(1, "w", 1, f(1, 1))
    w.push(1, "w", 2, f(4, 4))
    w.assign("w", f(9, 9), epoch=2, round=1)
    w.push(0, "w", 2, f(1, 1))
    assert w.pull(0, "w", 2, epoch=2) == ["w0 w@2 [5.0, 5.0]"]
    w.set_optimizer(0, "test")
    w.assign("asynchronous", f(0, 0), sync=False)
    w.push(1, "asynchronous", 2, f(2, 2))
    w.assign("asynchronous", f(10, 10), sync=False, epoch=2)
    w.push(1, "asynchronous", 1, f(1, 1))
    assert w.pull(1, "asynchronous", 2, epoch=2) == ["w1 asynchronous@2 [13.0, 13.0]"]


def test_a_stale_assignment_does_not_destroy_a_key(w: Any) -> None:
    w.assign("w", np.zeros(100, np.float32), epoch=2)
    w.assign("w", np.zeros(100, np.float32), epoch=2, chunk=1)
    w.assign("w", np.zeros(200, np.float32), epoch=1, chunk=2)
    assert w.pull(0, "w", 0, epoch=2)[0].startswith("w0 w@0 [0.0, 0.0")
    with pytest.raises(ProtocolError, match="epoch 0"):
        w.assign("w", f(1, 1), epoch=0)


def test_a_push_too_far_ahead_to_be_kept_is_asked_for_once_it_is_not(w: Any) -> None:
    """It was dropped without a word, and came again only since workers repeated whatever was slow."""
    assert w.push(0, "w", MAX_ROUNDS_AHEAD + 2, f(1, 1)) == []
    number, answers = w.sequence, []
    for done in (1, 2):
        assert "w0 Again" not in answers
        answers = w.push(0, "w", done, f(1, 1)) + w.push(1, "w", done, f(1, 1))
    assert answers[0] == f"w0 ack {number + 3}" and "w0 Again" in answers


def test_a_broadcast_fails_at_once_if_an_earlier_round_can_never_complete(w):
    w.push(0, "w", 1, f(1, 1))
    assert w.assign("w", f(5, 5), epoch=2, round=1) == []
    (answer,) = w.gone(1)
    assert answer.startswith("w0 failed 3: PeerLostError worker 1 was lost")


def test_the_waiting_declaration_of_a_lost_replacement_is_dropped(w):
    entries = [KeyEntry("w", (2,), "float32", 1, True)]
    assert w.send(1, Declare(sequence=1, rank=1, entries=entries, timeout=10.0, incarnation=1)) == []
    w.roster.note_replacement(1, 2)
    assert w.declare(0, "w") == ["w0 ack 2"]
    assert w.tick(1000.0) == []


def test_the_learning_rate_of_an_unknown_key_is_refused(w):
    with pytest.raises(KeyNotInitializedError, match="'x' is not initialized"):
        w.send(0, SetLearningRate(sequence=2, rank=0, learning_rate=0.1, key="x"))


def test_a_codec_that_accumulates_whole_keys_is_refused(w, monkeypatch):
    monkeypatch.setattr(type(codec_named("ef21")), "unit", "key")
    assert "'ef21' accumulates whole keys" in w.push(0, "w", 1, b"", "ef21")[0]


def test_a_sum_without_memory_aborts_its_round(w, monkeypatch):
    monkeypatch.setattr(DenseChunk, "store_sum", mock.Mock(side_effect=MemoryError("8 GiB")))
    for rank in range(2):
        w.push(rank, "w", 1, f(1, 1))
    assert "ServerError a server does not have the memory for the sum of key 'w' (8 GiB)" in w.pull(0, "w", 1)[0]


def test_a_new_optimizer_waits_for_asynchronous_pushes_that_were_overtaken(make_shard):
    shard = make_shard()
    shard.assign("w", f(0, 0), sync=False)
    shard.set_optimizer(0, "sgd", learning_rate=1.0)
    shard.push(0, "w", 2, f(2, 2))
    assert shard.set_optimizer(0, "sgd", turn=2, learning_rate=100.0) == []
    shard.push(0, "w", 1, f(1, 1))
    shard.push(0, "w", 3, f(1, 1))
    assert shard.pull(0, "w", 3) == ["w0 w@3 [-103.0, -103.0]"]


# --- row-sparse keys --------------------------------------------------------------------------------------------------


def assign_table(shard, sync=True, **facts):
    entry = AssignEntry("t", (100, 2), "float32", 1, sync, row_sparse=True, digest=ZEROS, **facts)
    return shard.send(0, Assign(sequence=shard.next(), rank=0, entries=[entry], timeout=10.0), b"")


def row(number, value):
    return bytes(rows_to_frame(Rows(np.array([number]), np.full((1, 2), value, np.float32))))


def pull_of_rows(rank, number, **query):
    entry = ChunkEntry("t", 0, number, 1, rows=RowQuery(0, **query))
    return Pull(sequence=9, rank=rank, entries=[entry], timeout=10.0)


@pytest.mark.parametrize(
    ("pieces", "text"),
    [
        ([{"workers": 2}], "pushed a machine's sum"),
        ([{"magnitude": Magnitude(1.0, 1, 10.0)}], "pushed a pseudo-gradient"),
        ([{"meta": {"piece": piece, "pieces": 2}} for piece in range(2)], "unique across the pieces"),
    ],
)
def test_an_invalid_push_of_rows_is_refused(w, pieces, text):
    assign_table(w)
    entries = [PushEntry("t", 0, 1, ROWS, **fields) for fields in pieces]
    assert text in w.send(0, Push(sequence=3, rank=0, entries=entries), *[row(7, 1)] * len(entries))[0]


def test_a_pull_of_more_rows_than_fit_a_frame_is_refused(w):
    assign_table(w)
    (answer,) = w.send(0, pull_of_rows(0, 0, by_ids=True), np.arange(100, dtype=np.uint32))
    assert "ProtocolError a pull of key 't' asks for more than" in answer


def test_a_table_refuses_the_state_of_another_optimizer(w):
    assign_table(w)
    with pytest.raises(CheckpointError, match="does not match that of the key's optimizer"):
        w.send(0, WriteState(sequence=3, rank=0, key="t", chunk=0, step=1, names=["state:mean"], dtypes=["float32"]))


def test_a_table_without_memory_is_refused(w, monkeypatch):
    monkeypatch.setattr("kvstore.server.shard.rows.chunk.Table", mock.Mock(side_effect=MemoryError("8 GiB")))
    assert "the memory for its part of key 't' (8 GiB): use more servers" in assign_table(w)[0]
    assert w.stored_keys() == ["w"]


def test_the_rows_of_a_dropped_push_come_back_unchanged(w):
    assign_table(w, sync=False, staleness=0, on_stale=OnStale.DROP)
    w.set_optimizer(0, "sgd", learning_rate=1.0)
    w.push(0, "t", 1, row(7, 1), ROWS)
    w.push(1, "t", 1, row(7, 50), ROWS)
    (answer,) = w.shard.receive("w1", pull_of_rows(1, 1, touched=True), [], w.now)
    assert bytes(answer.frames[0]) == row(7, -1)
