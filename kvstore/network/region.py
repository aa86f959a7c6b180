"""Shared memory between processes of one user on one host: one process writes frames, and others read them in place.

A region is an anonymous file (memfd) with a table and equally large slots. The table has a row per reader, and in each
row a byte per slot. The writer sets the byte to LEFT when it leaves a frame in the slot for that reader. The reader
sets it to READ when it gets the message, and to 0 once nothing refers to the slot any more. So no process waits for a
lock. A reader claims row r by locking byte r of the file; the system unlocks it when the memory is unmapped.

Pages that were never written take no memory, and a used slot is reused for frames of about the same size. So the region
grows only to the size of the frames that were in use at once: in flight, or kept by a server as the value of a key.

A process that may open another's file could also write to its memory, so readers trust the writer as they trust
themselves. Its messages are still validated like any from the network.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import secrets
import struct
import weakref
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from kvstore.network.linux import F_ADD_SEALS, F_GET_SEALS, create_memfd
from kvstore.shared_types import Frame

READERS = 64
"""The number of rows in the table. Row 0 belongs to the writer."""
SLOTS = 4096
"""The number of slots in a region."""
_TABLE_BYTES = READERS * SLOTS
LEFT = 1
"""A table entry: the writer has left a frame in the slot, and this reader has not got its message yet."""
READ = 2
"""A table entry: this row's process is using the slot."""
_NEW = np.uint8(255)
"""The size class (see `Region._kinds`) of a slot that was never used, and so takes no memory."""
_SEALS = 1 | 2 | 4
"""F_SEAL_SEAL, F_SEAL_SHRINK and F_SEAL_GROW of fcntl(2). A reader would crash if the file shrank."""


class Region:
    """The shared memory into which this process writes frames. Readers open it by (process, file, token)."""

    def __init__(self, slot_bytes: int) -> None:
        """Create and map a sealed file with `SLOTS` slots of `slot_bytes` bytes, rounded up to whole pages.

        Raises OSError, AttributeError or ImportError if the system cannot share memory.
        """
        import fcntl

        _check_system()
        self.process = os.getpid()
        self.token = secrets.token_hex(8)
        self.slot_bytes = -(-slot_bytes // mmap.PAGESIZE) * mmap.PAGESIZE  # Rounded up to whole pages.
        size = _TABLE_BYTES + SLOTS * self.slot_bytes

        self.file = create_memfd(f"kvstore-{self.token}")
        try:
            os.ftruncate(self.file, size)
            fcntl.fcntl(self.file, F_ADD_SEALS, _SEALS)
            self._bytes = _mapped(self.file)
        except BaseException:
            os.close(self.file)
            raise

        # The table comes first in the file, and the slots follow it from the address `_start` on.
        self._table = self._bytes[:_TABLE_BYTES].reshape(READERS, SLOTS)
        self._start = _address(self._bytes) + _TABLE_BYTES
        self._rows = 1  # The rows in use. Row 0 marks the slots that this process uses itself.
        self._kinds = np.full(SLOTS, _NEW)
        """The size class of each slot: log2 of the pages of the largest frame that it has held, rounded up."""

    def admit(self, row: int) -> None:
        """Register the reader of this row, and free the frames that it has not read, since their messages were lost.

        Raises ValueError if the row is out of range.
        """
        if not 0 < row < READERS:
            raise ValueError(f"row {row} is out of range for {READERS} rows")
        self._rows = max(self._rows, row + 1)
        entries = self._table[row]
        entries[entries == LEFT] = 0

    def empty(self, size: int) -> memoryview | None:
        """Reserve a slot, and return `size` writable bytes of it, which `put` then need not copy.

        The slot is released when the memory is no longer referenced. Return None if no slot is free or large enough.
        """
        slot = self._choose_slot(size)
        if slot is None:
            return None

        # Row 0 holds the slot for this process until the returned memory is garbage collected.
        self._table[0, slot] = READ
        data = self._slot(slot, size)
        weakref.finalize(data, self.release_slot, slot, 0).atexit = False
        return data.data  # This keeps `data` alive. An array view would refer to the whole region instead.

    def put(self, frame: Frame, row: int) -> int | None:
        """Leave a frame for the reader of `row`, and return its slot, or None if it is too large or no slot is free.

        The slot is marked `LEFT` in the reader's row. The caller sends the slot's number to the reader.

        The frame is copied, unless it already starts a slot that this reader is not still using.
        """
        data = np.frombuffer(frame, np.uint8)
        slot, offset = divmod(_address(data) - self._start, self.slot_bytes)

        # A frame that lies at the start of a slot, as those from `empty` do, is shared without a copy.
        is_in_place = 0 <= slot < SLOTS and offset == 0 and not self._table[row, slot]
        if not is_in_place:
            free_slot = self._choose_slot(data.size)
            if free_slot is None:
                return None
            slot = free_slot
            np.copyto(self._slot(slot, data.size), data)
        self._table[row, slot] = LEFT
        return slot

    def _choose_slot(self, size: int) -> int | None:
        """Choose a free slot for `size` bytes, and update its size class. Return None if there is none large enough.

        It prefers a slot of the same size class, then a never used one, then the smallest. If large frames went to any
        slot, each slot would keep the memory of the largest frame that it ever held. The caller marks the slot as used.
        """
        if size > self.slot_bytes:
            return None

        # A slot is in use if any row of the table has a nonzero entry for it.
        size_class = (max(size - 1, 0) // mmap.PAGESIZE).bit_length()
        in_use = np.bitwise_or.reduce(self._table[: self._rows], axis=0)
        for preferred in (size_class, _NEW):
            mismatch = in_use | (self._kinds ^ preferred)  # 0 means free, and of the preferred class.
            slot = int(mismatch.argmin())
            if not mismatch[slot]:
                self._kinds[slot] = size_class
                return slot

        # Fall back to the free slot of the smallest class. Slots in use get the largest value, so they come last.
        slot = int(np.where(in_use, _NEW, self._kinds).argmin())
        if in_use[slot]:
            return None
        self._kinds[slot] = max(size_class, self._kinds[slot])
        return slot

    def _slot(self, slot: int, size: int) -> npt.NDArray[np.uint8]:
        """Return a writable view of the first `size` bytes of a slot."""
        start = _TABLE_BYTES + slot * self.slot_bytes
        return self._bytes[start : start + size]

    def release_slot(self, slot: int, row: int) -> None:
        """Mark a slot as no longer used by the reader of `row`. This does nothing in a forked child."""
        if os.getpid() == self.process:  # A forked child has copies of the arrays, but does not own the slots.
            self._table[row, slot] = 0

    def close(self) -> None:
        """Close the file descriptor. The memory stays mapped for this process and for its readers."""
        os.close(self.file)


class SharedView:
    """A reader's mapping of another process's `Region`. `row` is the row of the table that this reader has claimed."""

    def __init__(self, process: int, file: int, token: str) -> None:
        """Open and map the region at the descriptor `file` of `process`, and claim a free row of its table.

        The row is cleared, which frees the slots that an earlier reader of it still held.

        Raises:
            OSError: The file is not a region with this `token`, has no row left, or belongs to another process
                namespace or to another user, who could change it after it was checked.
        """
        import fcntl

        _check_system()

        # Check the name first, because opening another file could have side effects.
        path = _check_name(process, file, token)
        opened = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            # Check the name again, because the descriptor may have been reused before it was opened.
            _check_name("self", opened, token)
            if fcntl.fcntl(opened, F_GET_SEALS) != _SEALS:
                raise FileNotFoundError(f"{path} is not sealed against shrinking")
            if os.fstat(opened).st_uid != os.geteuid():
                raise PermissionError(f"{path} belongs to another user")

            self.row = _lock_row(opened)
            self._bytes = _mapped(opened)  # The mapping also keeps the lock.
        finally:
            os.close(opened)

        # `_row` is this reader's row of the table: one byte for each slot.
        self._slot_bytes = (self._bytes.size - _TABLE_BYTES) // SLOTS
        self._row = self._bytes[self.row * SLOTS : (self.row + 1) * SLOTS]
        self._row[:] = 0  # Release the slots that an earlier reader of this row still held.
        self._owner = os.getpid()
        self.token = token

    def read(self, slot: int, size: int) -> memoryview:
        """Mark a slot as read, and return a read-only view of its first `size` bytes.

        The slot is released once nothing refers to the view. Raises ValueError if there is no such slot, or if it is
        too small.
        """
        if not (0 <= slot < SLOTS and 0 <= size <= self._slot_bytes):
            raise ValueError(
                f"invalid slot {slot} of {size} bytes: there are {SLOTS} slots of {self._slot_bytes} bytes"
            )

        # Tell the writer that the frame has arrived, and clear the entry when the view is garbage collected.
        self._row[slot] = READ
        start = _TABLE_BYTES + slot * self._slot_bytes
        data = self._bytes[start : start + size]
        data.flags.writeable = False
        weakref.finalize(data, self._release, slot).atexit = False
        return data.data

    def _release(self, slot: int) -> None:
        """Mark a slot as no longer used by this reader, unless this is a forked child."""
        if os.getpid() == self._owner:
            self._row[slot] = 0


def _address(data: npt.NDArray[Any]) -> int:
    """Return the address of an array's first element."""
    return int(data.__array_interface__["data"][0])


def _check_system() -> None:
    """Raise OSError if the address space is limited (`ulimit -v`), since a region would use up part of it."""
    import resource

    if resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY:
        raise OSError("the address space is limited (ulimit -v), and a shared memory region would use up part of it")


def _lock_row(file: int) -> int:
    """Claim the first free reader's row by locking its byte of the file, and return it.

    Raises OSError if all are taken.
    """
    import fcntl

    for row in range(1, READERS):
        lock = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, row, 1, 0)  # This is the struct flock of fcntl(2).
        with contextlib.suppress(BlockingIOError):
            fcntl.fcntl(file, fcntl.F_OFD_SETLK, lock)
            return row
    raise OSError(f"this shared memory region already has {READERS - 1} readers")


def _check_name(process: int | str, file: int, token: str) -> Path:
    """Return the /proc path of a process's descriptor `file`, after checking that it is the region with `token`.

    Raises OSError if it is another file, or cannot be seen.
    """
    path = Path(f"/proc/{process}/fd/{file}")
    name = Path(f"/memfd:kvstore-{token} (deleted)")
    if path.readlink() != name:
        raise FileNotFoundError(f"{path} is not {name}")
    return path


def _mapped(file: int) -> npt.NDArray[np.uint8]:
    """Map a whole file as shared memory that is excluded from core dumps, and return it as a uint8 array."""
    memory = mmap.mmap(file, 0)
    memory.madvise(mmap.MADV_DONTDUMP)  # A core dump would allocate all pages that were never written.
    return np.frombuffer(memory, np.uint8)
