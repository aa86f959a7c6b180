"""Which differences of a chunk a server keeps, and that a worker refuses a chain that does not fit its frame."""

import numpy as np
import pytest

from kvstore.distributed.receiver import HeldCopy
from kvstore.errors import ProtocolError
from kvstore.network.messages import ChunkEntry, ValueEntry
from kvstore.network.messages.data import MissedEntry
from kvstore.server.shard.history import DeltaHistory, EncodedDelta


def history_of(bases, limit=100):
    """Rank 0 follows every version, and rank 1 holds version 1."""
    history = DeltaHistory()
    history.note(1, 1)
    for base in bases:
        history.note(0, base)
        history.add(EncodedDelta("eden", {}, bytes(10), base), limit)
    return history


def test_a_worker_gets_the_differences_since_its_version():
    history = history_of([1, 2, 3])
    assert [[difference.base for difference in history.between(held, 4)] for held in (0, 1, 2)] == [
        [],
        [1, 2, 3],
        [2, 3],
    ]


def test_no_chain_leads_across_or_up_to_an_uncompressed_value():
    assert history_of([1, 2, 4]).between(1, 5) == history_of([1, 2]).between(1, 4) == []


def test_a_chain_as_large_as_the_chunk_is_given_up():
    assert [history_of(range(1, end)).nbytes for end in (10, 11, 12)] == [90, 10, 10]


def test_nothing_is_kept_for_a_worker_that_is_gone():
    history = history_of([1, 2])
    history.forget(1)
    history.note(0, 3)
    history.add(EncodedDelta("eden", {}, bytes(10), 3), 100)
    assert history.nbytes == 10


def test_a_chain_that_exceeds_its_frame_is_refused_and_changes_nothing():
    copy, asked = HeldCopy("w", 4, np.dtype(np.float32), 64), ChunkEntry("w", 0, 0, 1)
    target = np.empty(16, np.uint8)
    copy.fill(ValueEntry(asked, 1), np.ones(4, np.float32).tobytes(), target)
    with pytest.raises(ProtocolError, match="too few for its 1 missed updates"):
        copy.fill(ValueEntry(asked, 3, "eden", base=1, missed=[MissedEntry("eden", {}, 9)]), bytes(8), target)
    assert copy.version(0) == 1 and copy.lend().tolist() == [1] * 4
