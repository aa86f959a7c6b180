"""On a far link, results can return while pushes still leave."""

import pytest

from kvstore.config import Config
from kvstore.distributed.session.session import Session
from tests.kvstore.distributed.session.driver import Harness, pull, push


def messages_of(keys, size, is_far, pulled_size=8):
    harness = Harness()
    harness.session = Session(Config(num_workers=2, num_servers=1), 1, 1)
    harness.session.note_distance("server-0", is_far)
    pairs = [(push(f"w{key}", 1, size), pull(f"w{key}", 1, pulled_size)) for key in range(keys)]
    harness.submit("pushpull", *(part for pair in pairs for part in pair))
    return [(type(message).__name__, len(message.entries)) for message in harness.messages]


@pytest.mark.parametrize(("keys", "size", "fused"), [(448, 8192, 7), (48, 2048, 2), (48, 8, 48)])
def test_pulls_go_first_and_pushes_in_small_messages(keys, size, fused):
    assert messages_of(keys, size, is_far=True) == [("Pull", keys)] + [("Push", fused)] * (keys // fused)
    assert messages_of(keys, size, is_far=False) == [("Push", keys), ("Pull", keys)]


@pytest.mark.parametrize(("is_far", "sent"), [(False, 12), (True, 48)])
def test_pulls_have_more_credit(is_far, sent):
    assert sum(count for kind, count in messages_of(64, 8, is_far, 1 << 20) if kind == "Pull") == sent
