"""The final weights of a Hugging Face model, which the servers write to DIR/final, and `gradkv export` converts.

The folder has one checkpoint in the layout of `periodic`, with only the values. No job resumes from it. Its registered
state is a `Description`, as compressed JSON. With that, the conversion needs neither PyTorch nor the base model.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import Literal

import msgspec
import numpy as np

from kvstore.checkpoint.format import write_checkpoint
from kvstore.checkpoint.periodic import HeldChunk, PeriodicCheckpoint, part_of, parts_in
from kvstore.errors import CheckpointError
from kvstore.values.state import VALUE

FOLDER = "final"
DESCRIPTION = "kept state description"


class Description(msgspec.Struct):
    """How the store's keys make up a model.

    Attributes:
        configs: the texts of its configuration files.
        names: the name of each key in its file of weights.
        missing: the tensors of that file which are not trained, so that the servers do not have them.
    """

    version: Literal[1]
    configs: dict[Literal["config.json", "generation_config.json", "adapter_config.json"], str]
    names: dict[str, str]
    missing: list[str]

    def encode(self) -> bytes:
        return zlib.compress(msgspec.json.encode(self))

    @classmethod
    def decode(cls, data: bytes) -> Description:
        try:
            return msgspec.json.decode(zlib.decompress(data), type=cls)
        except (zlib.error, msgspec.DecodeError) as error:
            raise CheckpointError(f"the description of the final model cannot be read: {error}") from error


def write_final_part(final: PeriodicCheckpoint, part: int, chunks: Sequence[HeldChunk], description: bytes) -> None:
    """Write one server's part. The last one removes the result of any earlier `finish`. Raises CheckpointError."""
    if part == 0:
        data = np.frombuffer(description, np.uint8)
        chunks = [*chunks, HeldChunk(DESCRIPTION, data.shape, 0, 0, {VALUE: data})]
    try:
        final.folder.mkdir(exist_ok=True)
        final.part(part).unlink(missing_ok=True)  # a mounted bucket replaces no file
        write_checkpoint(final.part(part), part_of(final.job, chunks, {}, {}, ()))
        found = parts_in(final.folder)
        if len(found.pop(final, ())) == final.parts:
            for path in (earlier.part(number) for earlier, numbers in found.items() for number in numbers):
                path.unlink(missing_ok=True)
    except OSError as error:
        raise CheckpointError(f"{final.folder} cannot be written: {error}", path=str(final.folder)) from error
