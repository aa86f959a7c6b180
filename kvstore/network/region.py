"""Memory that processes of one user on one host share: one writes, the others read it where it lies.

A region is a file without a name (memfd) with a table and equal slots. The table has a row per reader, and in each row
a byte per slot. The writer sets the byte to LEFT when it leaves a frame in the slot for that reader. The reader sets it
to READ when it gets the message, and to 0 once nothing refers to the slot any more. So nobody waits for a lock. A
reader claims row r by locking byte r of the file; the system unlocks it when the memory is unmapped.

What was never written takes no memory, and a slot that was written goes on to hold frames of about that size, so the
region grows only to what was in use at once: under way, or kept by a server as the value of a key.

Whoever may open another process's file may as well write to its memory, so readers trust the writer as they trust
themselves; what it sends is checked like anything from the network.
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
SLOTS = 4096
_TABLE_BYTES = READERS * SLOTS
LEFT = 1
READ = 2
_NEW = np.uint8(255)  # the size class (see `Region._kinds`) of a slot that was never used, and so takes no memory
_SEALS = 1 | 2 | 4
"""F_SEAL_SEAL, F_SEAL_SHRINK, F_SEAL_GROW of fcntl(2): a reader would not survive a file that shrinks."""


class Region:
    """What this process writes for others; they find it by (process, file, token)."""

    def __init__(self, slot_bytes: int) -> None:
        """Create the file. Raises OSError, AttributeError or ImportError where the system cannot share memory."""
        import fcntl

        _check_system()
        self.process = os.getpid()
        self.token = secrets.token_hex(8)
        self.slot_bytes = -(-slot_bytes // mmap.PAGESIZE) * mmap.PAGESIZE
        size = _TABLE_BYTES + SLOTS * self.slot_bytes
        self.file = create_memfd(f"kvstore-{self.token}")
        try:
            os.ftruncate(self.file, size)
            fcntl.fcntl(self.file, F_ADD_SEALS, _SEALS)
            self._bytes = _mapped(self.file)
        except BaseException:
            os.close(self.file)
            raise
        self._table = self._bytes[:_TABLE_BYTES].reshape(READERS, SLOTS)
        self._start = _address(self._bytes) + _TABLE_BYTES
        self._rows = 1  # the first row is our own: arrays that are in use here
        self._kinds = np.full(SLOTS, _NEW)
        """The size class of each slot: log2 of the pages of the largest frame that it has held, rounded up."""

    def admit(self, row: int) -> None:
        """Register the reader of this row. Frames that it has not read are freed, since their messages were lost."""
        if not 0 < row < READERS:
            raise ValueError(f"row {row} is out of range for {READERS} rows")
        self._rows = max(self._rows, row + 1)
        slots = self._table[row]
        slots[slots == LEFT] = 0

    def empty(self, size: int) -> memoryview | None:
        """Return `size` bytes to write to, which `put` then need not copy; None if no slot is free or large enough."""
        slot = self._free(size)
        if slot is None:
            return None
        self._table[0, slot] = READ
        data = self._slot(slot, size)
        weakref.finalize(data, self.take_back, slot, 0).atexit = False
        return data.data  # keeps `data`; an array view of it would refer to the whole region instead

    def put(self, frame: Frame, row: int) -> int | None:
        """Leave a frame for the reader with that row, and return its slot; None if it is too large or nothing is free.

        It is copied, unless it lies here already and that reader is not still reading it from before.
        """
        data = np.frombuffer(frame, np.uint8)
        slot, offset = divmod(_address(data) - self._start, self.slot_bytes)
        if not (0 <= slot < SLOTS and offset == 0 and not self._table[row, slot]):
            free = self._free(data.size)
            if free is None:
                return None
            slot = free
            np.copyto(self._slot(slot, data.size), data)
        self._table[row, slot] = LEFT
        return slot

    def _free(self, size: int) -> int | None:
        """Return a free slot: one of the same size class if possible, else a never used one, else the smallest.

        If large frames went to any slot, each would keep the memory of the largest that ever lay there.
        """
        if size > self.slot_bytes:
            return None
        kind = (max(size - 1, 0) // mmap.PAGESIZE).bit_length()
        in_use = np.bitwise_or.reduce(self._table[: self._rows], axis=0)
        for preferred in (kind, _NEW):
            mismatch = in_use | (self._kinds ^ preferred)  # 0: free, and of the wanted kind
            slot = int(mismatch.argmin())
            if not mismatch[slot]:
                self._kinds[slot] = kind
                return slot
        slot = int(np.where(in_use, _NEW, self._kinds).argmin())
        if in_use[slot]:
            return None
        self._kinds[slot] = max(kind, self._kinds[slot])
        return slot

    def _slot(self, slot: int, size: int) -> npt.NDArray[np.uint8]:
        start = _TABLE_BYTES + slot * self.slot_bytes
        return self._bytes[start : start + size]

    def take_back(self, slot: int, row: int) -> None:
        """Note that this reader does not use the slot any more."""
        if os.getpid() == self.process:  # a forked child has copies of our arrays, but no say here
            self._table[row, slot] = 0

    def close(self) -> None:
        os.close(self.file)


class SharedView:
    """Another process's region, as one of its readers sees it. `row`: in the table."""

    def __init__(self, process: int, file: int, token: str) -> None:
        """Open it, and take a row.

        Raises OSError: that is not such a region, it has no row left, or it belongs to another user (who could change
        it after it was checked) or process namespace.
        """
        import fcntl

        _check_system()
        path = _check_name(process, file, token)  # check first: opening another file could have side effects
        opened = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            _check_name("self", opened, token)
            if fcntl.fcntl(opened, F_GET_SEALS) != _SEALS:
                raise FileNotFoundError(f"{path} is not sealed against shrinking")
            if os.fstat(opened).st_uid != os.geteuid():
                raise PermissionError(f"{path} belongs to another user")
            self.row = _lock_row(opened)
            self._bytes = _mapped(opened)  # keeps the lock, too
        finally:
            os.close(opened)
        self._slot_bytes = (self._bytes.size - _TABLE_BYTES) // SLOTS
        self._row = self._bytes[self.row * SLOTS : (self.row + 1) * SLOTS]
        self._row[:] = 0  # release what an earlier reader of this row still held
        self._owner = os.getpid()
        self.token = token

    def read(self, slot: int, size: int) -> memoryview:
        """A read-only view of the first `size` bytes of a slot, which is free again once nothing refers to them.

        Raises ValueError: there is no such slot, or it is smaller.
        """
        if not (0 <= slot < SLOTS and 0 <= size <= self._slot_bytes):
            raise ValueError(
                f"invalid slot {slot} of {size} bytes: there are {SLOTS} slots of {self._slot_bytes} bytes"
            )
        self._row[slot] = READ
        start = _TABLE_BYTES + slot * self._slot_bytes
        data = self._bytes[start : start + size]
        data.flags.writeable = False
        weakref.finalize(data, self._release, slot).atexit = False
        return data.data

    def _release(self, slot: int) -> None:
        if os.getpid() == self._owner:  # a forked child must not free its parent's slots
            self._row[slot] = 0


def _address(data: npt.NDArray[Any]) -> int:
    return int(data.__array_interface__["data"][0])


def _check_system() -> None:
    """Raise OSError where sharing would do harm."""
    import resource

    if resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY:
        raise OSError("the address space is limited (ulimit -v), and a shared memory region would use up part of it")


def _lock_row(file: int) -> int:
    """Return a row that nobody else has. Raises OSError if there is none."""
    import fcntl

    for row in range(1, READERS):
        lock = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, row, 1, 0)  # struct flock of fcntl(2)
        with contextlib.suppress(BlockingIOError):
            fcntl.fcntl(file, fcntl.F_OFD_SETLK, lock)
            return row
    raise OSError(f"this shared memory region already has {READERS - 1} readers")


def _check_name(process: int | str, file: int, token: str) -> Path:
    """Return where to open a process's region. Raises OSError if that is something else or cannot be seen."""
    path = Path(f"/proc/{process}/fd/{file}")
    name = Path(f"/memfd:kvstore-{token} (deleted)")
    if path.readlink() != name:
        raise FileNotFoundError(f"{path} is not {name}")
    return path


def _mapped(file: int) -> npt.NDArray[np.uint8]:
    memory = mmap.mmap(file, 0)
    memory.madvise(mmap.MADV_DONTDUMP)  # a core dump would take memory for all that was never written
    return np.frombuffer(memory, np.uint8)
