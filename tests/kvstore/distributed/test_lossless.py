"""A worker's side of lossless pulls: when it asks for them, and which answers it refuses."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from msgspec import structs

from kvstore.compression.codec import Payload
from kvstore.compression.sums import push_header
from kvstore.config import Config
from kvstore.distributed import lossless
from kvstore.distributed.lossless import LosslessContext, LosslessReceiver, remote_servers
from kvstore.distributed.receiver import PullAgainError, Receiver
from kvstore.errors import ProtocolError
from kvstore.network.addresses import host_fingerprint
from kvstore.network.messages import ChunkEntry, ValueEntry
from kvstore.network.messages.data import ForwardedEntry, LosslessEntry, LosslessTerms, UpdateEntry
from kvstore.optimizer.replay import checksum

UNCOMPRESSED = ChunkEntry("w", 0, 1, 1)
ASKED = structs.replace(UNCOMPRESSED, held=1, lossless=LosslessTerms(2))
FRAME = np.array([-1, 0, 1], np.float32).tobytes() + bytes([0 + 1 * 3 + 2 * 9 + 2 * 27])
"""The gradient -1, 0, 1, 1."""
UPDATED = np.array([1.5, 1, 0.5, 0.5], np.float32)
UPDATE = UpdateEntry('{"name":"sgd","params":{"momentum":0.5}}', 0.5, 0.0, 2, ())
IPC = "ipc://missing/socket#"


def answer(levels: int = 3, base: int = 1, result: int = checksum(UPDATED), **changes: Any) -> ValueEntry:
    entry = LosslessEntry("levels", levels, update=structs.replace(UPDATE, **changes), checksum=result)
    return ValueEntry(ASKED, 2, base=base, lossless=entry)


def sum_as(form: str, count: int = 0, **fields: Any) -> ValueEntry:
    return ValueEntry(ASKED, 2, lossless=LosslessEntry(form, count, **fields))


def new_receiver(elements: int = 4, chunk_elements: int = 64, dtype: Any = np.float32) -> LosslessReceiver:
    return LosslessReceiver(LosslessContext({0}), "w", 0, elements, np.dtype(dtype), chunk_elements)


@pytest.fixture
def key() -> LosslessReceiver:
    """It holds version 1: ones, with a momentum of zeros."""
    key, first = new_receiver(), ValueEntry(ASKED, 1, lossless=LosslessEntry("copy", state=("momentum",)))
    key.for_pull(0, 0).fill(first, np.repeat(np.float32([1, 0]), 4).tobytes(), np.empty(16, np.uint8))
    return key


@pytest.fixture
def receiver(key: LosslessReceiver) -> Receiver:
    return key.for_pull(0, 0)


HALVES = push_header(1, "fp16", Payload(bytes(8))) + bytes(8)
ROUND = {"forwarded": ForwardedEntry(1)}


@pytest.mark.parametrize(
    ("value", "frame", "text"),
    [
        (answer(), FRAME[:-1], "it has 12 bytes, expected 13"),
        (answer(), FRAME[:-1] + bytes([243]), "a code beyond its 3 levels"),
        (answer(levels=1), FRAME, "it has 1 levels, expected 3 to 255"),
        (answer(levels=2**40), FRAME, "levels, expected 3 to 255"),
        (answer(lr=0.25), FRAME, "result differs from the server's"),
        (answer(base=0), FRAME, "an optimizer update without a base version"),
        (answer(rule="{"), FRAME, "invalid optimizer specification"),
        (answer(rule='{"name":"diloco","params":{}}'), FRAME, "'diloco' is not one of sgd, "),
        (answer(rule='{"name":"sgd","params":{"momentum":7}}'), FRAME, "momentum"),
        (answer(rule='{"name":"adam","params":{}}'), FRAME, "'adam' does not have the state"),
        (sum_as("levels", 3), FRAME + b"0", "it has 14 bytes, expected 13"),
        (sum_as("copy", state=("a",)), bytes(16), "it has 16 bytes, expected 32"),
        (sum_as("sparse", 1), bytes(3), "are not 1 values with ascending indices below 4"),
        (sum_as("sparse", 1), bytes(4) + bytes([9]), "are not 1 values with ascending indices below 4"),
        (sum_as("pushes", 1), HALVES, "does not say which pushes"),
        (sum_as("pushes", 1, **ROUND), HALVES[:-1], "push of rank 1 is truncated"),
        (sum_as("pushes", 1, **ROUND), HALVES[:6], "header of a forwarded push is corrupt"),
        (sum_as("pushes", 2, **ROUND), HALVES, "it has 1 pushes, expected 2"),
        (sum_as("pushes", 1, **ROUND), HALVES.replace(b"fp16", b"fp17"), "unknown compression type 'fp17'"),
    ],
)
def test_after_an_answer_that_fails_a_check_the_key_is_pulled_uncompressed(
    key: LosslessReceiver, value: ValueEntry, frame: bytes, text: str, caplog: pytest.LogCaptureFixture
) -> None:
    out = np.zeros(4, np.float32)
    with pytest.raises(PullAgainError):
        key.for_pull(0, 0).fill(value, frame, out.view(np.uint8))
    assert not out.any()
    assert "a lossless pull of key 'w' has failed" in caplog.text and text in caplog.text
    assert key.for_pull(0, 0).ask(ASKED) == UNCOMPRESSED


@pytest.mark.parametrize(
    ("value", "frame"),
    [
        (answer(base=7), FRAME),
        (sum_as("pushes", 2, forwarded=ForwardedEntry(1, lacks_own=True)), HALVES),
        (ValueEntry(structs.replace(ASKED, held=5), 5), b""),
    ],
)
def test_an_answer_that_builds_on_something_given_up_is_pulled_again_without_a_warning(
    key: LosslessReceiver, receiver: Receiver, value: ValueEntry, frame: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(PullAgainError):
        receiver.fill(value, frame, np.empty(16, np.uint8))
    assert not caplog.text
    assert not receiver.ask(ASKED).lossless.takes_pushes
    assert key.for_pull(0, 0).ask(ASKED).lossless.takes_pushes


def test_an_update_is_repeated(receiver: Receiver) -> None:
    out = np.zeros(4, np.float32)
    receiver.fill(answer(), FRAME, out.view(np.uint8))
    assert out.tolist() == UPDATED.tolist()


def test_roundings_in_opposite_directions_do_not_cancel_in_the_checksum() -> None:
    other = UPDATED.copy()
    other[:2] = np.nextafter(other[:2], np.float32([np.inf, -np.inf]))
    assert checksum(other) != checksum(UPDATED)


def test_a_malformed_uncompressed_answer_is_an_error(receiver: Receiver) -> None:
    with pytest.raises(ProtocolError, match="arrived with 12 bytes, expected 16"):
        receiver.fill(ValueEntry(UNCOMPRESSED, 2), bytes(12), np.empty(16, np.uint8))


def test_a_worker_that_has_not_asked_refuses_codes() -> None:
    with pytest.raises(ProtocolError, match="16 bytes of a lossless pull, but was requested uncompressed"):
        Receiver().fill(answer(), bytes(16), np.empty(16, np.uint8))


def test_a_server_on_the_same_host_is_asked_for_uncompressed_values(key: LosslessReceiver) -> None:
    assert key.for_pull(1, 0).ask(UNCOMPRESSED) == UNCOMPRESSED
    assert key.for_pull(0, 0).ask(UNCOMPRESSED).lossless is not None


def test_a_thread_that_flushes_subnormals_asks_for_uncompressed_values(
    receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lossless, "has_standard_arithmetic", lambda: False)
    assert receiver.ask(ASKED) == UNCOMPRESSED


@pytest.mark.slow
def test_flushing_of_subnormals_is_detected() -> None:
    torch = pytest.importorskip("torch")
    assert lossless.has_standard_arithmetic()
    try:
        assert torch.set_flush_denormal(True) == (not lossless.has_standard_arithmetic())
    finally:
        torch.set_flush_denormal(False)


@pytest.mark.parametrize("chunk_elements", [64, 262_144, 262_208, 524_288, 1 << 26])
@pytest.mark.parametrize("dtype", [np.float16, np.float32, np.float64])
def test_the_state_that_it_asks_for_fits_a_frame(chunk_elements: int, dtype: Any) -> None:
    arrays = new_receiver(chunk_elements, chunk_elements, dtype).for_pull(0, 0).ask(ASKED).lossless.arrays
    itemsize = max(np.dtype(dtype).itemsize, 4)
    assert arrays * itemsize >= (16 if chunk_elements <= Config().chunk_elements else 8)
    assert itemsize * chunk_elements * arrays <= Config(chunk_elements=chunk_elements).limits.frame


@pytest.mark.parametrize(
    ("server", "settings", "expected"),
    [
        (f"tcp://127.0.0.1:1|{IPC}{host_fingerprint()}", {}, False),
        (f"tcp://127.0.0.1:1|{IPC}{host_fingerprint()}9", {}, False),  # of another user
        (f"tcp://127.0.0.1:1|gateway:///1|{IPC}{host_fingerprint()}", {"gateway": True}, False),
        (f"tcp://127.0.0.1:1|{IPC}another-boot-1-0", {}, True),  # through a tunnel of ssh
        ("tcp://127.0.0.1:1", {}, False),
        ("tcp://127.0.0.1:1|gateway:///1", {}, False),
        ("tcp://127.0.0.1:1|gateway:///1", {"gateway": True}, True),
        ("tcp://127.0.0.1:1", {"rate_limit": 12.5}, True),
        ("tcp://127.0.0.1:1", {"rate_limit": 12.5, "lossless_pulls": False}, False),
    ],
)
def test_only_pulls_over_a_network_are_lossless(server: str, settings: dict[str, Any], expected: bool) -> None:
    config = Config(root_uri="127.0.0.1", root_port=2, **settings)
    assert (LosslessContext.of(config, remote_servers(config, [server])) is not None) == expected
