"""The format of the final model, which a job writes to DIR/gradkv-final, and `gradkv export` reads.

A worker lets the model's own library save it, and describes each of the files as a sequence of pieces. The servers
hold the trained tensors already, so only the other pieces are sent. The export then needs no knowledge of the library.

| file | content |
|---|---|
| round-7.JOB.server-0-of-2 | the trained tensors, in the layout of `periodic`. No job resumes from them |
| block-SHA256 | a piece that the servers lacked |
| round-7.JOB.manifest | a `Manifest`, as compressed JSON. It is written last |

That is version 2. `kvstore.compat.final_weights` reads version 1.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from kvstore.checkpoint.format import replaced, write_checkpoint
from kvstore.checkpoint.periodic import HeldChunk, PeriodicCheckpoint, complete, part_of, parts_in
from kvstore.errors import CheckpointError
from kvstore.shared_types import Key

FOLDER = "gradkv-final"
TRAINED = "trained.safetensors"
"""The file for a model that no library saves."""
Digest = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]
_RelativePath = Annotated[str, msgspec.Meta(pattern=r"^(?!(.*/)?\.\.(/|\Z))[^/\0\n][^\0\n]*\Z")]


class Slice(msgspec.Struct, array_like=True):
    """A range of the bytes of a key's value."""

    key: Key
    start: int
    stop: int


class File(msgspec.Struct):
    """A file of the model. A piece that is a digest names a block."""

    path: _RelativePath
    digest: Digest
    pieces: list[Slice | Digest]


class Manifest(msgspec.Struct):
    """Lists the files of the model.

    Attributes:
        source: tells the user what has saved them.
        problem: why they are not the model that the script has; empty if they are.
    """

    version: Literal[2]
    files: list[File] = []
    source: str = ""
    problem: str = ""

    def blocks(self) -> set[str]:
        return {piece for file in self.files for piece in file.pieces if isinstance(piece, str)}

    def encode(self) -> bytes:
        return zlib.compress(msgspec.json.encode(self))


def latest_final(folder: Path) -> PeriodicCheckpoint | None:
    """Return the trained tensors in the folder of a final model, if all their parts are there."""
    return max(complete(parts_in(folder)), default=None) if folder.is_dir() else None


def block_path(final: PeriodicCheckpoint, digest: str) -> Path:
    return final.folder / f"block-{digest}"


def read_manifest(final: PeriodicCheckpoint) -> Manifest:
    """Return the manifest. One that is missing or damaged has no files, and says so in its `problem`."""
    path = _manifest_path(final)
    try:
        return msgspec.json.decode(zlib.decompress(path.read_bytes()), type=Manifest)
    except FileNotFoundError:
        return Manifest(2, problem="no worker has finished sending the model's files")
    except (OSError, zlib.error, msgspec.DecodeError) as error:
        return Manifest(2, problem=f"{path} cannot be read: {error}")


def write_values(final: PeriodicCheckpoint, part: int, chunks: Sequence[HeldChunk]) -> None:
    """Write one server's part. The last one removes the parts of any earlier `finish`. Raises CheckpointError."""
    with _writing(final.folder):
        for path in final.folder.glob("*.manifest"):  # first, so that no failure lets an older model pass for this one
            path.unlink(missing_ok=True)
        final.part(part).unlink(missing_ok=True)  # a mounted bucket replaces no file
        write_checkpoint(final.part(part), part_of(final.job, chunks, {}, {}, ()))
        found = parts_in(final.folder)
        if len(found.pop(final, ())) == final.parts:
            for path in (earlier.part(number) for earlier, numbers in found.items() for number in numbers):
                path.unlink(missing_ok=True)


def write_block(final: PeriodicCheckpoint, data: bytes) -> None:
    _write_file(block_path(final, sha256(data).hexdigest()), data)


def write_manifest(final: PeriodicCheckpoint, data: bytes) -> None:
    """Complete the final model, and remove the blocks that it does not use. Raises CheckpointError."""
    if not final.part(0).exists():  # a later model has replaced this one
        return
    _write_file(_manifest_path(final), data)
    used = {block_path(final, digest) for digest in read_manifest(final).blocks()}
    with _writing(final.folder):
        for path in set(final.folder.glob("block-*")) - used:
            path.unlink()


def _manifest_path(final: PeriodicCheckpoint) -> Path:
    return final.folder / f"round-{final.round}.{final.job}.manifest"


def _write_file(path: Path, data: bytes) -> None:
    with _writing(path.parent):
        path.unlink(missing_ok=True)
        with replaced(path) as file:
            file.write(data)


@contextmanager
def _writing(folder: Path) -> Iterator[None]:
    try:
        folder.mkdir(exist_ok=True)
        yield
    except OSError as error:
        raise CheckpointError(f"{folder} cannot be written: {error}", path=str(folder)) from error
