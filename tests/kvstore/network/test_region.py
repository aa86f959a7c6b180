"""Memory shared between processes: who uses which slot, and who may open it."""

from __future__ import annotations

import multiprocessing
import os
import resource
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from kvstore.network.linux import create_memfd
from kvstore.network.region import READERS, SLOTS, Region, SharedView

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs memfd_create")
SLOT = 8192


@pytest.fixture
def region() -> Iterator[Region]:
    """One with slots of 8 KiB."""
    made = Region(SLOT)
    yield made
    made.close()


def reader(region: Region) -> tuple[int, SharedView]:
    """A row, and what its owner sees."""
    view = SharedView(region.process, region.file, region.token)
    region.admit(view.row)
    return view.row, view


def test_a_frame_is_read_where_it_was_written(region: Region) -> None:
    row, view = reader(region)
    slot = region.put(b"gradient", row)
    assert slot == 0
    frame = view.read(slot, 8)
    assert bytes(frame) == b"gradient" and frame.readonly
    assert region.put(b"next", row) == 1


def test_a_slot_is_free_once_nothing_refers_to_it(region: Region) -> None:
    row, view = reader(region)
    assert region.put(b"12345678", row) == 0
    frame = view.read(0, 8)
    array = np.frombuffer(frame, np.uint8).view(np.uint32)[1:]  # as a server keeps a value where it arrived
    del frame
    assert region.put(b"other", row) == 1
    assert array.tobytes() == b"5678"
    del array
    assert region.put(b"third", row) == 0


def test_an_array_of_the_region_is_not_copied_for_its_readers(region: Region) -> None:
    (first_reader, view), (second_reader, other) = reader(region), reader(region)
    memory = region.empty(8)
    assert memory is not None
    value = np.frombuffer(memory, np.float32)
    del memory
    value[:] = 1.5, 2.5
    assert (
        region.put(value.view(np.uint8).data, first_reader) == region.put(value.view(np.uint8).data, second_reader) == 0
    )
    first, second = view.read(0, 8), other.read(0, 8)
    del value, first
    assert region.empty(8) is not None  # slot 1, and free again: the second reader still has slot 0
    assert region.put(b"new", first_reader) == 1
    assert np.frombuffer(second, np.float32).tolist() == [1.5, 2.5]


def test_a_reader_that_still_reads_a_value_gets_a_copy_the_second_time(region: Region) -> None:
    row, _ = reader(region)
    memory = region.empty(4)
    assert memory is not None
    memory[:] = b"same"
    assert [region.put(memory, row), region.put(memory, row)] == [0, 1]


def test_too_large_or_full(region: Region) -> None:
    row, view = reader(region)
    assert region.put(bytes(SLOT + 1), row) is None and region.empty(SLOT + 1) is None
    assert [region.put(b"x", row) for _ in range(SLOTS)] == list(range(SLOTS))
    assert region.put(b"more", row) is None and region.empty(4) is None
    view.read(7, 1)  # and forgotten at once
    assert region.put(b"more", row) == 7


def test_what_was_not_sent_is_taken_back(region: Region) -> None:
    row, _ = reader(region)
    slot = region.put(b"lost", row)
    assert slot == 0
    region.release_slot(slot, row)
    assert region.put(b"next", row) == 0


READER = """
import sys
from kvstore.network.region import SharedView
view = SharedView(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3])
print(view.row, flush=True)
sys.stdin.read()
"""


@pytest.mark.slow
def test_rows_of_ended_processes_are_given_out_again(region: Region) -> None:
    command = [sys.executable, "-c", READER, str(region.process), str(region.file), region.token]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None and process.stdout.readline() == b"1\n"
        region.admit(1)
        assert region.put(b"never read", 1) == 0
        assert reader(region)[0] == 2
        process.kill()
    row, _view = reader(region)
    assert row == 1 and region.put(b"read", row) == 0


def test_a_region_has_so_many_readers(region: Region) -> None:
    readers = [reader(region) for _ in range(1, READERS)]
    assert [row for row, _ in readers] == [*range(1, READERS)]
    with pytest.raises(OSError, match="already has 63 readers"):
        reader(region)
    for row in (-1, 0, READERS):
        with pytest.raises(ValueError, match=r"row .* is out of range"):
            region.admit(row)


def test_only_that_region_is_opened(region: Region) -> None:
    file = create_memfd("kvstore-other")
    os.ftruncate(file, 1 << 20)
    try:
        with pytest.raises(FileNotFoundError, match="is not /memfd:kvstore-wrong"):
            SharedView(region.process, region.file, "wrong")
        with pytest.raises(FileNotFoundError, match="not sealed against shrinking"):
            SharedView(os.getpid(), file, "other")
        with pytest.raises(OSError):
            SharedView(region.process, 1 << 20, region.token)
    finally:
        os.close(file)


def test_slots_that_do_not_exist_are_refused(region: Region) -> None:
    _, view = reader(region)
    for slot, size in ((-1, 1), (SLOTS, 1), (0, -1), (0, SLOT + 1)):
        with pytest.raises(ValueError, match="slot"):
            view.read(slot, size)


@pytest.mark.slow
def test_a_forked_child_frees_nothing(region: Region) -> None:
    row, view = reader(region)
    assert region.put(b"kept", row) == 0
    memory = region.empty(4)
    held = {"frame": view.read(0, 4), "memory": memory}
    del memory
    child = multiprocessing.get_context("fork").Process(target=held.clear)
    child.start()
    child.join(20)
    assert child.exitcode == 0
    assert region.put(b"new", row) == 2
    assert bytes(held["frame"] or b"") == b"kept"


def test_slots_keep_their_size(region: Region) -> None:
    row, view = reader(region)
    for _ in range(2):  # the second looks into the table
        view.read(region.put(b"small", row) or 0, 5)
    before = os.fstat(region.file).st_blocks  # the table, and a page of the first slot
    for count in range(20):
        held = [view.read(region.put(b"small", row) or 0, 5) for _ in range(count)]
        large = region.put(bytes(SLOT), row)
        assert large is not None
        held.append(view.read(large, SLOT))
        del held
    pages = (os.fstat(region.file).st_blocks - before) * 512 / os.sysconf("SC_PAGESIZE")
    assert pages == 18 + SLOT / os.sysconf("SC_PAGESIZE")  # the other small ones, and one large one


def test_core_dumps_leave_regions_out(region: Region) -> None:
    """They would write, and so take memory for, all of its slots."""
    _, view = reader(region)
    mappings = Path("/proc/self/smaps").read_text().split(f"memfd:kvstore-{region.token}")[1:]
    flags = [mapping.partition("VmFlags:")[2].partition("\n")[0].split() for mapping in mappings]
    assert view is not None and len(flags) == 2 and all("dd" in those for those in flags)


def test_another_users_region_is_not_opened(region: Region, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(PermissionError, match="another user"):
        SharedView(region.process, region.file, region.token)


def test_no_region_where_addresses_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda what: (1 << 40, resource.RLIM_INFINITY))
    with pytest.raises(OSError, match="ulimit -v"):
        Region(SLOT)


def test_a_region_that_cannot_be_allocated_leaves_no_file_open(monkeypatch):
    monkeypatch.setattr(os, "ftruncate", resize := Mock(side_effect=OSError("File too large")))
    monkeypatch.setattr(os, "close", close := Mock(wraps=os.close))
    with pytest.raises(OSError, match="File too large"):
        Region(SLOT)
    close.assert_any_call(resize.call_args.args[0])
