"""The file format of `save` and `load`: a store's whole state in one safetensors file, which runs no code when read.

Any tool for safetensors can read the file. Its tensors are named by kind and number. Its metadata holds `format`,
`version` and `manifest`, a JSON text that says which key each tensor belongs to, and which of that key's arrays it is
(`kvstore/values/state` has the names). The tensor `digest` holds the BLAKE2b-256 of the file, computed with those 32
bytes as zeros. It detects damage, but not forgery. It is written last, so that no writer has to seek.

Version 2 adds the tensors 'registered/NAME': the bytes of a model, an optimizer or whatever else a binding registered.
Version 3 adds `tables` to the manifest: the row-sparse keys, whose arrays are stored dense, and are written and read
piece by piece. A file gets the lowest version that can hold its content.

Local and distributed stores read each other's files. A local store keeps its residuals in the same file. In a
distributed store, each rank writes them to PATH.rankN, which carries the same random id (`Checkpoint.save`) as PATH.

Periodic checkpoints are written during training, so their writers pause often to yield the CPU (`pause_budget`).
"""

from __future__ import annotations

import contextlib
import hashlib
import io
import itertools
import os
import secrets
import shutil
import threading
import time
import weakref
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, BinaryIO, NoReturn

import msgspec
import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from kvstore.checkpoint.drafts import DRAFT, UNSUPPORTED, can_rename, new_draft
from kvstore.errors import ArrayError, CheckpointError
from kvstore.shared_types import Count, Frame, Key
from kvstore.values.dtypes import DTYPES, accumulator
from kvstore.values.state import INCREMENTS, MASTER, OPTIMIZER, RESIDUAL, UNSENT, VALUE, Arrays
from kvstore.values.streamed import Streamed

type Array = NDArray[Any]

FORMAT = "gradkv-checkpoint"
VERSION = 3
REGISTERED = "registered/"
"""The prefix of the names of the tensors that hold registered state."""
USER_STATE = "user_state"
"""The entry of `Checkpoint.extra` that holds `KVStore.user_state`.

A file of `save` that lacks it predates the saving of registered state.
"""
DIGEST = "digest"
DIGEST_BYTES = 32
in_a_hurry = threading.Event()
"""An event that is set when this process is about to end. Writers then no longer pause."""
PAUSE_PER_WORK = 19.0
"""The seconds of pause for each second of writing, so that a pausing writer works a twentieth of the time."""
WRITE_PIECE_BYTES = 1 << 20
"""The maximum number of bytes that are written between two pauses."""
MAX_HEADER = 100_000_000
"""The maximum size of a header that is read, in bytes. It is the limit of safetensors itself."""

TYPES: Mapping[str, np.dtype[Any]] = {
    name.upper().replace("FLOAT", "F").replace("UINT", "U").replace("INT", "I"): dtype.newbyteorder("<")
    for name, dtype in DTYPES.items()
}
"""The element types by the names that safetensors gives them: 'float32' is 'F32'."""
_TYPE_NAMES = {dtype: name for name, dtype in TYPES.items()}
UNTRAINED_TYPES = {"complex64": "C64", "float8_e4m3fn": "F8_E4M3", "float8_e5m2": "F8_E5M2"}
"""The safetensors names of the dtypes that no key can have, but an exported buffer or frozen parameter can."""


class SavedTable(msgspec.Struct, frozen=True):
    """The checkpoint entry that marks a key as row-sparse.

    If the key has its own optimizer, `optimizer` and `optimizer_name` describe it, like the fields of `Checkpoint`. In
    a part of a periodic checkpoint, the arrays hold every `parts`-th row.
    """

    optimizer: dict[str, Any] | None = None
    optimizer_name: str | None = None
    parts: Annotated[int, Meta(ge=1, le=2**20)] = 1


@dataclass
class Checkpoint:
    """The content of one checkpoint file, in memory. As everywhere, 3 and '3' are different keys.

    The constructor validates nothing. The arrays are checked when a file is written or read.
    """

    arrays: dict[Key, Arrays] = field(default_factory=dict)
    """The named arrays of each key.

    Values and master weights have the key's shape. Optimizer state and residuals are flat. A local store's residual is
    the concatenation of the residuals of a list of arrays.
    """
    steps: dict[Key, int] = field(default_factory=dict)
    """The number of optimizer updates so far, by key."""
    rounds: dict[Key, int] = field(default_factory=dict)
    """The number of pushes so far, by key. A rank's file has that rank's. Compression's warm-up is counted in them."""
    optimizer: dict[str, Any] | None = None
    """The optimizer's specification, as plain JSON data."""
    optimizer_name: str | None = None
    """The name of the optimizer whose state this is, even if `optimizer` is omitted. None if none was set."""
    save: str = ""
    """A random id of this save, which is the same in all its files. See `new_save`."""
    extra: dict[str, Any] = field(default_factory=dict)
    """Anything else, as plain JSON data."""
    digest: str = field(default="", compare=False)
    """The digest of the file in hex, if this checkpoint was read from one."""
    registered: dict[str, Array] = field(default_factory=dict)
    """The serialized state of registered objects, by name. See `registry`."""
    tables: dict[Key, SavedTable] = field(default_factory=dict)
    """The row-sparse keys. Their arrays are `Streamed` when they come from a file."""
    untrainable: set[Key] = field(default_factory=set)
    """The keys that have `trainable=False`. Files of 0.10.0 and earlier do not list them."""

    def has_own_optimizer(self, key: Key) -> bool:
        """Return whether `key` is a row-sparse key that was saved with an optimizer of its own."""
        return key in self.tables and self.tables[key].optimizer_name is not None

    def holds_sums(self, key: Key) -> bool:
        """Return whether no optimizer updated `key`, so that its value is a sum of gradients and not weights.

        That is the case if `optimizer` is None and the key has no optimizer of its own. `steps` is not consulted.
        """
        return self.optimizer is None and not self.has_own_optimizer(key)


class _Tensor(msgspec.Struct, frozen=True, array_like=True):
    """A manifest entry that maps the file's tensor `name` to one of the arrays of `key`.

    That array is named 'KIND' or 'KIND/PART'.
    """

    name: str
    kind: Annotated[str, Meta(pattern="^(value|master|unsent|state|residual|codec)$")]
    key: int | str
    part: str

    @property
    def array(self) -> str:
        """The name of the array within its key: 'KIND/PART' for optimizer and codec state, and otherwise 'KIND'."""
        return f"{self.kind}/{self.part}" if self.kind in ("state", "codec") else self.kind


type _Counts = list[tuple[int | str, Annotated[int, Meta(ge=0)]]]


class _Manifest(msgspec.Struct, frozen=True):
    """The JSON manifest in a file's metadata: the key of each tensor, and the other fields of `Checkpoint`.

    Mappings by key are stored as lists of pairs.
    """

    tensors: list[_Tensor]
    steps: _Counts
    optimizer: dict[str, Any] | None
    extra: dict[str, Any]
    optimizer_name: str | None = None
    rounds: _Counts = []
    save: str = ""
    tables: list[tuple[int | str, SavedTable]] | msgspec.UnsetType = msgspec.UNSET
    untrainable: list[int | str] | msgspec.UnsetType = msgspec.UNSET


def new_save() -> str:
    """Return a new random id for `Checkpoint.save`."""
    return secrets.token_hex(16)


def write_checkpoint(path: str | os.PathLike[str], checkpoint: Checkpoint, pause_budget: float = 0.0) -> None:
    """Write `checkpoint` to `path`, atomically replacing an older file.

    Args:
        path: The file to write.
        checkpoint: The content.
        pause_budget: The total seconds for which the writer may pause, to yield the CPU. It no longer pauses once
            `in_a_hurry` is set, or the main thread has ended.

    Raises:
        ArrayError: An array has a dtype that cannot be stored, or a size that does not fit its key.
        CheckpointError: The file cannot be written. An older file is unchanged.
    """
    _check(checkpoint)

    # Tensors are named by kind and number. The manifest's entries say which array of which key each one is.
    tensors: dict[str, Array] = {}
    entries: list[_Tensor] = []
    for key, arrays in checkpoint.arrays.items():
        for name, array in arrays.items():
            kind, _, part = name.partition("/")
            entries.append(_Tensor(f"{kind}/{len(entries)}", kind, key, part))
            tensors[entries[-1].name] = _storable(array, key)
    tensors |= {REGISTERED + name: state for name, state in checkpoint.registered.items()}

    # Use the lowest version that can hold the content.
    version = VERSION if checkpoint.tables else 2 if checkpoint.registered else 1
    steps = list(checkpoint.steps.items())
    rounds = list(checkpoint.rounds.items())
    manifest = _Manifest(
        tensors=entries,
        steps=steps,
        optimizer=checkpoint.optimizer,
        extra=checkpoint.extra,
        optimizer_name=checkpoint.optimizer_name,
        rounds=rounds,
        save=checkpoint.save,
        tables=list(checkpoint.tables.items()) or msgspec.UNSET,
        untrainable=sorted(checkpoint.untrainable, key=repr) or msgspec.UNSET,
    )

    manifest_json = msgspec.json.encode(manifest).decode()
    with atomic_write(Path(path)) as file:
        _write(file, tensors, {"format": FORMAT, "version": str(version), "manifest": manifest_json}, pause_budget)


@contextlib.contextmanager
def atomic_write(path: Path) -> Iterator[BinaryIO]:
    """Yield a new binary file that atomically replaces `path` at the end of the block, flushed to disk.

    On a file system without renaming, the file has its name from the start, and `path` must not exist. A writer that is
    killed there leaves a truncated file, which a reader recognizes by its digest. An `OSError` is raised as a
    `CheckpointError`.
    """
    try:
        with _renamed_at_end(path) if can_rename(path.parent) else _created(path) as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        _flush_folder(path.parent)
    except (OSError, ValueError) as error:
        raise CheckpointError(f"{path} cannot be written: {error}", path=str(path)) from error


@contextlib.contextmanager
def _renamed_at_end(path: Path) -> Iterator[BinaryIO]:
    """Yield an open draft beside `path`, and rename it to `path` if the block succeeds."""
    with new_draft(path.parent) as (draft, file):
        yield file
        file.close()
        draft.replace(path)


@contextlib.contextmanager
def _created(path: Path) -> Iterator[BinaryIO]:
    """Create `path` and yield the open file, for a file system without renaming. Delete it if the block fails.

    The file is closed at the end of the block.

    Raises `FileExistsError` if `path` exists.
    """
    if path.exists():
        raise FileExistsError("it exists, and this file system cannot replace a file safely. Choose a new name")

    file = path.open("xb")
    try:
        with file:
            yield file
    except BaseException:
        with contextlib.suppress(OSError):
            path.unlink()
        raise


def rename(file: Path, path: Path) -> None:
    """Move the complete `file` to `path`, replacing it, and flush the folder. Raises `CheckpointError`.

    On a file system without renaming, the file is copied and then deleted.
    """
    try:
        try:
            file.replace(path)
        except OSError as error:
            if error.errno not in UNSUPPORTED:
                raise
            with file.open("rb") as source, atomic_write(path) as copy:
                shutil.copyfileobj(source, copy)
            file.unlink()
        _flush_folder(path.parent)
    except OSError as error:
        raise CheckpointError(f"{path} cannot be written: {error}", path=str(path)) from error


def remove_drafts(folder: Path) -> None:
    """Remove the temporary files of writers that were killed. No writer may be active in `folder`. Raises OSError.

    Every draft is deleted, whatever its age, host or lock.
    """
    for draft in folder.glob(DRAFT):
        draft.unlink(missing_ok=True)


def _storable(array: Array, key: Key) -> Array:
    """Return `array` as a contiguous little-endian array, or raise `ArrayError` if its dtype cannot be saved.

    A `Streamed` array is returned unchanged.
    """
    dtype = array.dtype.newbyteorder("<") if array.dtype.byteorder == ">" else array.dtype
    if dtype not in TYPES.values():
        raise ArrayError(f"key {key!r}: dtype {array.dtype} cannot be saved", key=key)
    return array if isinstance(array, Streamed) else np.require(array, dtype, ["C"])


def safetensors_layout(tensors: Mapping[str, Array], metadata: dict[str, str]) -> tuple[bytes, list[tuple[str, Array]]]:
    """Return the header of a safetensors file, with its length prefix, and the tensors in their order in the file.

    The tensors are `(name, array)` pairs, sorted by descending element size and then by name, so that each is aligned.
    The header is padded to a multiple of 8 bytes.

    Among the tensors of its element size, the digest comes last.
    """
    header: dict[str, Any] = {"__metadata__": metadata}
    end = 0

    # The widest elements come first, as in all such files, so that each tensor is aligned.
    ordered = sorted(tensors.items(), key=lambda item: (-item[1].dtype.itemsize, item[0] == DIGEST, item[0]))
    for name, array in ordered:
        start = end
        end = end + array.nbytes
        type_name = _TYPE_NAMES.get(array.dtype) or UNTRAINED_TYPES[array.dtype.name]
        header[name] = {"dtype": type_name, "shape": array.shape, "data_offsets": (start, end)}

    text = msgspec.json.encode(header)

    # Pad the header to a multiple of 8 bytes, so that the data is aligned too.
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text, ordered


def _pieces(array: Array | Streamed) -> Iterator[Frame]:
    """Yield the bytes of `array` in pieces of at most `WRITE_PIECE_BYTES`."""
    for flat in array.pieces() if isinstance(array, Streamed) else [array.reshape(-1)]:
        data = flat.view(np.uint8).data
        yield from (data[start : start + WRITE_PIECE_BYTES] for start in range(0, len(data), WRITE_PIECE_BYTES))


def _write(file: BinaryIO, tensors: dict[str, Array], metadata: dict[str, str], pause_budget: float = 0.0) -> None:
    """Write `tensors` and `metadata` to `file` in the safetensors format, followed by the digest of the file.

    After each piece, the writer pauses in proportion to the time that it took, until `pause_budget` seconds are used
    up.
    """
    # A placeholder reserves the digest's place in the header. It is the last tensor, and is left out of the loop.
    header, (*ordered, _) = safetensors_layout(tensors | {DIGEST: np.zeros(DIGEST_BYTES, np.uint8)}, metadata)
    if len(header) > MAX_HEADER:  # No reader would accept the file.
        raise ValueError(f"its header needs {len(header)} bytes, but the limit is {MAX_HEADER}: use shorter key names")
    digest = hashlib.blake2b(digest_size=DIGEST_BYTES)

    for data in itertools.chain([header], *(_pieces(array) for _, array in ordered)):
        began = time.perf_counter()
        file.write(data)
        digest.update(data)
        if pause_budget > 0 and threading.main_thread().is_alive():
            pause = min(PAUSE_PER_WORK * (time.perf_counter() - began), pause_budget)
            pause_budget -= pause
            in_a_hurry.wait(pause)

    # The digest is computed with zeros in its own place, which is the end of the file.
    digest.update(bytes(DIGEST_BYTES))
    file.write(digest.digest())


def _flush_folder(folder: Path) -> None:
    """Flush a folder's entries to disk, so that a renaming survives a power cut.

    An error of `fsync` is ignored, but failing to open the folder raises `OSError`.
    """
    handle = os.open(folder, os.O_RDONLY)
    try:
        with contextlib.suppress(OSError):  # Some file systems cannot flush a folder. The file itself is complete.
            os.fsync(handle)
    finally:
        os.close(handle)


def read_checkpoint(path: str | os.PathLike[str]) -> Checkpoint:
    """Read a whole checkpoint file and verify its digest. The arrays are new and writable.

    The exception is the arrays of row-sparse keys, which are `Streamed` from the file on demand.

    Raises:
        CheckpointError: The file is missing, damaged, foreign or inconsistent. `error.path` names it.
    """
    return _read(Path(path), verify=True, with_arrays=True, registered=True)


def read_header(path: str | os.PathLike[str], verify: bool = False, registered: bool = False) -> Checkpoint:
    """Read a checkpoint file without its keys' arrays, which are replaced by empty placeholders.

    Raises the same errors as `read_checkpoint`.

    Args:
        path: The file to read.
        verify: Check the digest against the content, which reads the whole file but keeps none of it. Otherwise, the
            caller can compare the digest with that of a file that was verified.
        registered: Also read the registered state.
    """
    return _read(Path(path), verify, with_arrays=False, registered=registered)


def _read(path: Path, verify: bool, with_arrays: bool, registered: bool) -> Checkpoint:
    """Parse and validate a checkpoint file. Even a forged file raises no other error than `CheckpointError`.

    Args:
        path: The file to read.
        verify: Check the digest against the content.
        with_arrays: Read the keys' arrays, and not empty placeholders. Those of row-sparse keys are streamed.
        registered: Read the registered state, and not empty placeholders.
    """
    try:
        with path.open("rb") as file:
            file_size = file.seek(0, os.SEEK_END)
            file.seek(0)

            # The first 8 bytes give the length of the JSON header.
            data_start = 8 + int.from_bytes(file.read(8), "little")

            # A file has at least 8 bytes of length, followed by the header '{}'.
            if not 10 <= data_start <= min(file_size, MAX_HEADER):
                _refuse(path, "is not a gradkv checkpoint, or is truncated")

            tensors = msgspec.json.decode(file.read(data_start - 8), type=dict[str, dict[str, Any]])
            metadata = tensors.pop("__metadata__", {})
            if metadata.get("format") != FORMAT or DIGEST not in tensors:
                _refuse(path, "is not a gradkv checkpoint, or is corrupt")
            if metadata.get("version") not in [str(version) for version in range(1, VERSION + 1)]:
                _refuse(path, f"has version {metadata.get('version')}, but this release reads versions 1 to {VERSION}")

            # After this read, the file's position is at the end of the stored digest.
            digest = _read_array(file, data_start, file_size, tensors.pop(DIGEST)).tobytes()
            if verify and digest != _digest(file, file.tell() - DIGEST_BYTES):
                _refuse(path, "is corrupt: its digest does not match its content")

            manifest = msgspec.json.decode(metadata["manifest"], type=_Manifest)
            checkpoint = Checkpoint(
                arrays={},
                steps=dict(manifest.steps),
                rounds=dict(manifest.rounds),
                optimizer=manifest.optimizer,
                optimizer_name=manifest.optimizer_name,
                save=manifest.save,
                extra=manifest.extra,
                digest=digest.hex(),
                untrainable=set(manifest.untrainable or ()),
            )
            checkpoint.tables = dict(manifest.tables or ())

            # Each tensor is removed from `tensors` as it is read, so any that remain belong to nothing.
            kept_open = _OpenFile(file, path)
            for entry in manifest.tensors:
                if entry.name not in tensors:
                    _refuse(path, f"is missing the tensor {entry.name!r}")
                tensor = tensors.pop(entry.name)
                if with_arrays and entry.key in checkpoint.tables:
                    array: Any = kept_open.streamed(data_start, file_size, tensor)
                else:
                    array = _read_array(file, data_start, file_size, tensor) if with_arrays else np.empty(0)
                checkpoint.arrays.setdefault(entry.key, {})[entry.array] = array

            for name in [name for name in tensors if name.startswith(REGISTERED)]:
                tensor = tensors.pop(name)
                state = _read_array(file, data_start, file_size, tensor) if registered else np.empty(0)
                checkpoint.registered[name.removeprefix(REGISTERED)] = state

            if tensors:
                _refuse(path, f"contains tensors that belong to no key: {', '.join(sorted(tensors))[:200]}")
            if with_arrays:
                _check(checkpoint)
            return checkpoint
    except OSError as error:
        _refuse(path, f"cannot be read: {error}", error)
    except (LookupError, ValueError, TypeError, RecursionError, msgspec.MsgspecError) as error:
        _refuse(path, f"is not a gradkv checkpoint: {error}", error)


class _OpenFile:
    """A duplicate descriptor that keeps a file readable while its `Streamed` arrays exist, even if it is removed."""

    def __init__(self, file: BinaryIO, path: Path) -> None:
        """Duplicate the descriptor of `file`. The duplicate is closed when this object is garbage-collected."""
        self._path = path
        self._handle = os.dup(file.fileno())
        weakref.finalize(self, os.close, self._handle)

    def streamed(self, start: int, size: int, tensor: Mapping[str, Any]) -> Streamed:
        """Return a `Streamed` array that reads one tensor from the file on demand.

        `tensor` is its entry in the header, `start` is the offset of the file's data section, and `size` is the file's
        size. Raises `ValueError` if the entry's offsets do not fit its shape or the file.
        """
        first, end = msgspec.convert(tensor["data_offsets"], tuple[Count, Count])
        dtype = TYPES[tensor["dtype"]]

        def read(begin: int, stop: int) -> Array:
            """Read the tensor's flat elements from `begin` to `stop`. Raise `CheckpointError` if that fails."""
            nbytes = (stop - begin) * dtype.itemsize
            try:
                data = os.pread(self._handle, nbytes, start + first + begin * dtype.itemsize)
            except OSError as error:
                _refuse(self._path, f"cannot be read: {error}", error)
            if len(data) != nbytes:
                _refuse(self._path, "was truncated while it was being read")
            return np.frombuffer(data, dtype)

        array = Streamed(msgspec.convert(tensor["shape"], tuple[Count, ...]), dtype, read)
        if end > size - start or end - first != array.nbytes:
            raise ValueError("it is damaged: a tensor does not have the size of its shape")
        return array


def _read_array(file: io.BufferedReader, start: int, size: int, tensor: Mapping[str, Any]) -> Array:
    """Read the tensor with the header entry `tensor` into a new writable array.

    `start` is the offset of the file's data section, and `size` is the file's size. Raises `ValueError` if the tensor
    extends beyond the file.
    """
    first, end = tensor["data_offsets"]
    if not 0 <= first <= end <= size - start:
        raise ValueError("it is corrupt: a tensor extends beyond the end of the file")

    file.seek(start + first)
    data = bytearray(end - first)
    if file.readinto(data) != len(data):
        raise ValueError("it was truncated while it was being read")
    return np.ndarray(tuple(tensor["shape"]), TYPES[tensor["dtype"]], buffer=data)


def _digest(file: BinaryIO, at: int) -> bytes:
    """Compute the BLAKE2b-256 of the whole file, with zeros in place of the digest that starts at byte `at`."""
    file.seek(0)
    digest = hashlib.blake2b(digest_size=DIGEST_BYTES)
    for start in range(0, at, WRITE_PIECE_BYTES):
        digest.update(file.read(min(WRITE_PIECE_BYTES, at - start)))

    digest.update(bytes(DIGEST_BYTES))
    file.seek(at + DIGEST_BYTES)
    while block := file.read(1 << 20):
        digest.update(block)
    return digest.digest()


def _check(checkpoint: Checkpoint) -> None:
    """Raise `ArrayError` unless all master weights, state arrays and residuals have valid dtypes and shapes.

    Sizes are compared with the key's value, if the checkpoint has it.
    """
    for key, arrays in checkpoint.arrays.items():
        value = arrays.get(VALUE)
        for name, array in arrays.items():
            # Master weights have the accumulator's dtype, and residuals are float32.
            expected = accumulator(value.dtype) if name == MASTER and value is not None else np.dtype(np.float32)
            if name in (MASTER, RESIDUAL) and array.dtype != expected:
                raise ArrayError(f"key {key!r}: the {name} has dtype {array.dtype}, expected {expected}", key=key)

            must_be_flat = name == RESIDUAL or name.startswith((UNSENT, OPTIMIZER, INCREMENTS))
            if must_be_flat and array.ndim != 1:
                raise ArrayError(f"key {key!r}: the {name} has {array.ndim} dimensions, expected 1", key=key)

            if value is None:
                continue
            if name == RESIDUAL:
                # A local store's residual may hold those of several arrays.
                fits = array.size % value.size == 0 if value.size else array.size == 0
            else:
                # Flat arrays have the value's size, and master weights its shape. Any other array always fits.
                fits = array.size == value.size if must_be_flat else name != MASTER or array.shape == value.shape
            if not fits:
                text = f"key {key!r}: the {name} has shape {array.shape}, which does not match {value.shape}"
                raise ArrayError(text, key=key)


def _refuse(path: Path, reason: str, cause: BaseException | None = None) -> NoReturn:
    """Raise a `CheckpointError` whose message is `path` followed by `reason`, chained to `cause`."""
    raise CheckpointError(f"{path} {reason}", path=str(path)) from cause
