"""The JSON in which checkpoints store a job's position in its shared data.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from kvstore.errors import CheckpointError
from kvstore.local_steps.sampling.ledger import Ledger
from kvstore.local_steps.sampling.reader import SampleReader
from kvstore.local_steps.sampling.stream import StreamLedger, StreamReader


class SavedPosition(msgspec.Struct, omit_defaults=True):
    """The shared data's state as checkpoints store it.

    Attributes:
        format: In format 2 the ledgers have a plan. Format 3 is that of a stream. In format 4 the ledgers have a goal
            too, and in format 5 they have `keeps_order`.
        reader: One worker's reader. Only that worker's own state has it.
        arrived: The ledger of a round whose result has arrived but has not been applied yet.
    """

    format: Literal[1, 2, 3, 4, 5]
    ledger: Ledger
    reader: SampleReader | None = None
    arrived: Ledger | None = None

    @staticmethod
    def of(ledger: Ledger, reader: SampleReader | None = None) -> SavedPosition:
        """Wrap `ledger` and `reader` for a checkpoint, in the lowest format that has the ledger's features."""
        if isinstance(ledger, StreamLedger):
            return SavedPosition(3, ledger, reader)
        if ledger.keeps_order:
            return SavedPosition(5, ledger, reader)
        if ledger.goal is not None:
            return SavedPosition(4, ledger, reader)
        if ledger.plan is None:
            return SavedPosition(1, ledger, reader)
        return SavedPosition(2, ledger, reader)

    def encode(self) -> str:
        """Return this state as JSON text."""
        return msgspec.json.encode(self).decode()


class _SavedStream(SavedPosition):
    """The saved state of a stream (format 3), whose fields are decoded as the stream's types."""

    ledger: StreamLedger
    reader: StreamReader | None = None
    arrived: StreamLedger | None = None


class _Format(msgspec.Struct):
    """Only the format number of a saved state, which is decoded first to choose the type of the rest."""

    format: int


def decode_position(text: str) -> SavedPosition | None:
    """Parse a saved state from JSON, or return None for empty text. Invalid text raises `CheckpointError`."""
    if not text:
        return None
    try:
        is_stream = msgspec.json.decode(text, type=_Format).format == 3
        return msgspec.json.decode(text, type=_SavedStream if is_stream else SavedPosition)
    except msgspec.DecodeError as error:
        raise CheckpointError(f"the checkpoint's position in the data cannot be read: {error}") from error
