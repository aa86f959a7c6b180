"""The format of the final model, which a job writes to DIR/gradkv-final, and which `gradkv export` reads.

A worker describes each file of the model as a sequence of pieces. The servers already hold the trained tensors, so only
the other pieces are sent. The export then needs no knowledge of the model's library.

A job stores its model twice. The *floor* has the weights of the last round and the configuration, and is stored as soon
as that round is merged. The *final files* are those that the library saves, with those of `register_export`. They
replace the floor only once all of them have arrived.

| file | content |
|---|---|
| round-7.ID.server-0-of-2 | the trained tensors, in the layout of `periodic`. No job resumes from them |
| pack-NAME | pieces that the servers lacked, one after another |
| round-7.ID.manifest-3 | a `Manifest`, as compressed JSON. The one with the highest number counts |
| layout | see `model_layout` |

ID is a hash of the job and of the trained tensors, so a best model does not overwrite the floor's tensors.

This describes version 4, whose final files the worker has verified. In version 3 it has not, and the manifest names no
companions. Version 2 also has a file block-SHA256 for each piece, and one manifest without a number.
`kvstore.migrations.final_weights` reads version 1.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final, Literal

import msgspec
import numpy as np

from kvstore.checkpoint.format import Checkpoint, atomic_write, safetensors_layout, write_checkpoint
from kvstore.checkpoint.periodic import CapturedChunk, PeriodicCheckpoint, complete, part_of, parts_in
from kvstore.errors import CheckpointError
from kvstore.shared_types import Key
from kvstore.values.dtypes import NDArray
from kvstore.values.state import VALUE

FOLDER = "gradkv-final"
VERSION: Final = 4
TRAINED = "trained.safetensors"
"""The name of the exported file with the tensors that are loaded into a model which the user builds."""
PACK_BYTES = 2**28
"""The maximum size of a pack. The first server holds one in memory, and a bucket gets four files per GB."""

Digest = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]

# A path must not be absolute, or contain a `..` component, a NUL or a newline.
RelativePath = Annotated[str, msgspec.Meta(pattern=r"^(?!(.*/)?\.\.(/|\Z))[^/\0\n][^\0\n]*\Z")]
_MANIFEST = re.compile(r"round-([0-9]{1,18})\.([0-9a-f]{8})\.manifest(?:-([0-9]{1,18}))?")


class Slice(msgspec.Struct, array_like=True):
    """A piece of a model's file that is a byte range of a key's value, which the servers already hold."""

    key: Key
    start: int
    stop: int


@dataclass(frozen=True)
class Block:
    """A piece of a model's file that is a byte range of a pack. An empty pack name refers to `Manifest.inline`."""

    pack: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{0,32}\Z")]
    start: Annotated[int, msgspec.Meta(ge=0)]
    stop: int


class File(msgspec.Struct):
    """One file of the model: its relative path, its SHA-256 digest, and the pieces that make it up, in order.

    In version 2, a piece that is a digest names a file block-SHA256.
    """

    path: RelativePath
    digest: Digest
    pieces: list[Slice | Block | Digest]


class Manifest(msgspec.Struct):
    """The list of the files of a stored model.

    Attributes:
        source: Tells the user what has saved the files.
        problem: Why the files are not the model that the script has. It is empty if no problem is known.
        is_floor: Whether the files are the floor, and not the final files.
        inline: Small pieces, such as the configuration. So most floors consist of this file and the trained tensors.
        companions: What the model needs to prepare its inputs: "tokenizer", "processor", both or neither.
    """

    version: Literal[2, 3, 4]
    files: list[File] = []
    source: str = ""
    problem: str = ""
    is_floor: bool = False
    inline: bytes = b""
    companions: list[str] = []

    def packs(self) -> set[str]:
        """Return the names of the packs that the files use."""
        return {piece.pack for file in self.files for piece in file.pieces if isinstance(piece, Block) and piece.pack}

    def encode(self) -> bytes:
        """Return the manifest as zlib-compressed JSON."""
        return zlib.compress(msgspec.json.encode(self))

    @classmethod
    def decode(cls, data: bytes) -> Manifest:
        """Parse a manifest from zlib-compressed JSON. Raise `CheckpointError` if it is malformed."""
        try:
            return msgspec.json.decode(zlib.decompress(data), type=cls)
        except (zlib.error, msgspec.DecodeError) as error:
            raise CheckpointError(f"the list of the model's files cannot be read: {error}") from error


def latest_model(folder: Path) -> tuple[PeriodicCheckpoint, Manifest] | None:
    """Return the checkpoint of the trained tensors and the manifest of the latest completely stored model.

    The result is None if `folder` has no complete set of tensors. If the tensors have no readable manifest, the result
    has a manifest without files, whose `problem` says why.
    """
    # Index the complete sets of tensors as their manifests name them, and try the latest manifest first.
    checkpoints = {(found.round, found.job): found for found in complete(parts_in(folder))} if folder.is_dir() else {}
    problem = ""

    for _, model_id, path in _manifests(folder):
        if model_id in checkpoints:
            try:
                manifest = Manifest.decode(path.read_bytes())
            except (OSError, CheckpointError) as error:
                problem = f"{path} cannot be read: {error}"
            else:
                # A later manifest that cannot be read may have said that this model is outdated.
                manifest.problem = manifest.problem or problem
                return checkpoints[model_id], manifest

    problem = problem or "no worker has finished sending the model's files"
    return (max(checkpoints.values()), Manifest(VERSION, problem=problem)) if checkpoints else None


def trained_tensors(checkpoint: Checkpoint) -> dict[str, NDArray]:
    """Return the value of each key in the servers' files of a final model, by the key's name."""
    return {str(key): np.asarray(arrays[VALUE]) for key, arrays in checkpoint.arrays.items()}


def write_tensors(path: Path, tensors: Mapping[str, NDArray]) -> None:
    """Write `tensors` atomically to a safetensors file that is marked as PyTorch's format."""
    header, ordered = safetensors_layout(tensors, {"format": "pt"})
    with atomic_write(path) as file:
        file.write(header)
        for _, array in ordered:
            file.write(array.reshape(-1).view(np.uint8).data)


def pack_path(folder: Path, name: str) -> Path:
    """Return the path of the pack `name` in `folder`. A pack is a file with the pieces that the servers lacked."""
    return folder / f"pack-{name}"


def write_values(final: PeriodicCheckpoint, part: int, chunks: Sequence[CapturedChunk], job: str) -> None:
    """Write one server's `part` of the trained tensors, unless that file exists.

    Earlier models are removed if this completes the model. Raises `CheckpointError`.
    """
    with writing(final.folder):
        if not final.part(part).exists():
            write_checkpoint(final.part(part), part_of(job, chunks, {}, {}, ()))
        _remove_replaced(final)


def write_pack(folder: Path, name: str, blocks: Iterable[bytes]) -> None:
    """Write `blocks` one after another into the pack `name` in `folder`. Raises `CheckpointError`."""
    with writing(folder), atomic_write(pack_path(folder, name)) as file:
        file.writelines(blocks)


def write_manifest(final: PeriodicCheckpoint, manifest: Manifest) -> None:
    """Write `manifest` as the latest one, and remove the model that it replaces once all tensors are stored.

    The manifest of a *floor*, the weights of the last round that are stored before the final files, first removes the
    manifests of other models. Raises `CheckpointError`.
    """
    with writing(final.folder):
        manifests = _manifests(final.folder)
        if manifest.is_floor:
            # Training has continued since those were written. If the disk is full, none may pass for this model.
            for _, model_id, path in manifests:
                if model_id != (final.round, final.job):
                    path.unlink(missing_ok=True)

        # Each manifest gets a new name, because a mounted bucket cannot replace a file in one step.
        number = manifests[0][0] + 1 if manifests else 1
        with atomic_write(final.folder / f"round-{final.round}.{final.job}.manifest-{number}") as file:
            file.write(manifest.encode())
        _remove_replaced(final)


def write_problem(folder: Path, problem: str) -> None:
    """Record in the latest manifest why the stored model is not the final one, and clean up after a failed upload.

    The manifest is written again with `problem`, under the next number. Before that, the packs, tensors and older
    manifests that the stored model does not use are deleted.

    Nothing is recorded if no model with files is stored. Raises `CheckpointError`.
    """
    with writing(folder):
        found = latest_model(folder)
        if found is None or not found[1].files:
            return

        final, manifest = found
        manifest.problem = problem

        # Clean up first, since the failed upload may have filled the disk.
        _remove_unused(final, manifest)
        write_manifest(final, manifest)


def _manifests(folder: Path) -> list[tuple[int, tuple[int, str], Path]]:
    """List the manifests in `folder`, the latest first, each as `(number, (round, ID), path)`."""
    # The groups are the round, the ID and the number, which a manifest of version 2 lacks.
    matches = ((_MANIFEST.fullmatch(path.name), path) for path in folder.glob("round-*.manifest*"))
    found = [(int(match[3] or 0), (int(match[1]), match[2]), path) for match, path in matches if match]
    return sorted(found, reverse=True)


def _remove_replaced(final: PeriodicCheckpoint) -> None:
    """Remove earlier models if `final` is now complete and the latest. Any server may write its last file.

    That requires all its tensors and a manifest with files. The older manifests, the other tensors and the unused packs
    are then deleted, as in `_remove_unused`.
    """
    latest = latest_model(final.folder)
    if latest is not None and latest[0] == final and latest[1].files:
        _remove_unused(*latest)


def _remove_unused(final: PeriodicCheckpoint, manifest: Manifest) -> None:
    """Delete the files that the model `final` does not use: older manifests, other tensors, and unused packs.

    The packs are kept if `manifest` is a floor without a problem.
    """
    unused = [path for _, _, path in _manifests(final.folder)[1:]]
    unused += [other.part(part) for other, parts in parts_in(final.folder).items() if other != final for part in parts]

    # The final files that follow a floor, the weights of the last round, may reuse an earlier model's packs, such as
    # those of frozen layers. Only version 2 uses the `block-` files.
    if manifest.problem or not manifest.is_floor:
        used = {pack_path(final.folder, name) for name in manifest.packs()}
        unused += set(final.folder.glob("pack-*")) - used
        unused += final.folder.glob("block-*") if manifest.version > 2 else ()

    for path in unused:
        path.unlink(missing_ok=True)


@contextmanager
def writing(folder: Path) -> Iterator[None]:
    """Create `folder` if needed, and turn an `OSError` in the block into a `CheckpointError`."""
    try:
        folder.mkdir(exist_ok=True)
        yield
    except OSError as error:
        raise CheckpointError(f"{folder} cannot be written: {error}", path=str(folder)) from error
