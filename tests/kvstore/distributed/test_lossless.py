"""A worker's side of lossless pulls: when it asks for them, and which answers it refuses."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from msgspec import structs

from kvstore.config import Config
from kvstore.distributed import lossless
from kvstore.distributed.lossless import LosslessReceiver, wants_lossless_pulls
from kvstore.distributed.receiver import PullAgainError, Receiver
from kvstore.errors import ProtocolError
from kvstore.network.addresses import host_fingerprint
from kvstore.network.messages import ChunkEntry, ValueEntry
from kvstore.network.messages.data import LosslessEntry, UpdateEntry
from kvstore.optimizer.replay import checksum

UNCOMPRESSED = ChunkEntry("w", 0, 1, 1)
ASKED = structs.replace(UNCOMPRESSED, held=1, lossless=1)
FRAME = np.array([-1, 0, 1], np.float32).tobytes() + bytes([0 + 1 * 3 + 2 * 9 + 2 * 27])
"""The gradient -1, 0, 1, 1."""
UPDATED = np.array([1.5, 1, 0.5, 0.5], np.float32)
UPDATE = UpdateEntry('{"name":"sgd","params":{"momentum":0.5}}', 0.5, 0.0, 2, (), checksum(UPDATED))
IPC = "ipc://missing/socket#"


def answer(levels: int = 3, base: int = 1, **changes: Any) -> ValueEntry:
    return ValueEntry(ASKED, 2, base=base, lossless=LosslessEntry(levels, structs.replace(UPDATE, **changes)))


@pytest.fixture
def receiver() -> LosslessReceiver:
    """It holds version 1: ones, with a momentum of zeros."""
    receiver, first = LosslessReceiver(64), ValueEntry(ASKED, 1, lossless=LosslessEntry(state=("momentum",)))
    receiver.fill(first, np.repeat(np.float32([1, 0]), 4).tobytes(), np.empty(16, np.uint8))
    return receiver


@pytest.mark.parametrize(
    ("value", "frame", "text"),
    [
        (answer(), FRAME[:-1], "it has 12 bytes, expected 13"),
        (answer(), FRAME[:-1] + bytes([243]), "a code beyond its 3 levels"),
        (answer(levels=1), FRAME, "it has 1 levels, expected 3 to 255"),
        (answer(levels=2**40), FRAME, "levels, expected 3 to 255"),
        (answer(lr=0.25, checksum=1), FRAME, "another result than the server's"),
        (answer(base=7), FRAME, "an update of version 7, but this worker has version 1"),
        (answer(rule="{"), FRAME, "invalid optimizer specification"),
        (answer(rule='{"name":"diloco","params":{}}'), FRAME, "'diloco' is not one of sgd, "),
        (answer(rule='{"name":"sgd","params":{"momentum":7}}'), FRAME, "momentum"),
        (answer(rule='{"name":"adam","params":{}}'), FRAME, "'adam' does not have the state"),
        (ValueEntry(ASKED, 2, lossless=LosslessEntry(3)), FRAME + b"0", "it has 14 bytes, expected 13"),
        (ValueEntry(ASKED, 2, lossless=LosslessEntry(state=("a",))), bytes(16), "it has 16 bytes, expected 32"),
    ],
)
def test_after_an_answer_that_fails_a_check_the_chunk_is_pulled_uncompressed(
    receiver: LosslessReceiver, value: ValueEntry, frame: bytes, text: str, caplog: pytest.LogCaptureFixture
) -> None:
    out = np.zeros(4, np.float32)
    with pytest.raises(PullAgainError):
        receiver.fill(value, frame, out.view(np.uint8))
    assert not out.any()
    assert "key 'w', chunk 0, is invalid" in caplog.text and text in caplog.text
    assert receiver.ask(ASKED) == UNCOMPRESSED
    assert receiver.ask(structs.replace(ASKED, chunk=1)).lossless > 0


def test_an_update_is_repeated(receiver: LosslessReceiver) -> None:
    out = np.zeros(4, np.float32)
    receiver.fill(answer(), FRAME, out.view(np.uint8))
    assert out.tolist() == UPDATED.tolist()


def test_a_malformed_uncompressed_answer_is_an_error(receiver: LosslessReceiver) -> None:
    with pytest.raises(ProtocolError, match="arrived with 12 bytes, expected 16"):
        receiver.fill(ValueEntry(UNCOMPRESSED, 2), bytes(12), np.empty(16, np.uint8))


def test_a_worker_that_has_not_asked_refuses_codes() -> None:
    with pytest.raises(ProtocolError, match="16 bytes of a lossless pull, but was requested uncompressed"):
        Receiver().fill(answer(), bytes(16), np.empty(16, np.uint8))


def test_a_thread_that_flushes_subnormals_asks_for_uncompressed_values(
    receiver: LosslessReceiver, monkeypatch: pytest.MonkeyPatch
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
def test_the_state_that_it_asks_for_fits_a_frame(chunk_elements: int) -> None:
    arrays = LosslessReceiver(chunk_elements).ask(ASKED).lossless
    assert arrays >= (3 if chunk_elements <= Config().chunk_elements else 1)
    assert 4 * chunk_elements * (1 + arrays) <= Config(chunk_elements=chunk_elements).limits.frame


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
    assert wants_lossless_pulls(Config(root_uri="127.0.0.1", root_port=2, **settings), [server]) == expected
