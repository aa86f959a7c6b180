"""Periodic checkpoints on a mount that uploads in the background, in simulated time."""

import os
from pathlib import Path

import pytest

from kvstore.checkpoint import periodic
from kvstore.checkpoint.mounts import mount_in
from kvstore.checkpoint.periodic import PeriodicCheckpoint, write_part

TABLE = r"""/dev/sda1 / ext4 rw 0 0
store:jobs /my\040bucket fuse.rclone rw 0 0
tmpfs /my\040bucket/tmp tmpfs rw 0 0
s3fs /s3fs fuse.s3fs rw 0 0
mountpoint-s3 /mountpoint fuse rw 0 0
blobfuse2 /azure fuse rw 0 0
/dev/sdb1 /ntfs fuseblk rw 0 0
host:/home /home nfs4 rw 0 0
share /virtual virtiofs rw 0 0
"""
INTERVAL = 10


@pytest.mark.parametrize(
    ("folder", "is_late", "is_shared"),
    [
        ("/my bucket/run", True, True),
        ("/azure", True, True),
        ("/s3fs/run", False, True),
        ("/mountpoint/run", False, True),
        ("/home/run", False, True),
        ("/virtual/run", False, True),
        ("/my bucket/tmp/run", False, False),
        ("/my bucket 2", False, False),
        ("/ntfs", False, False),
    ],
)
def test_the_kind_of_a_mount(folder, is_late, is_shared):
    mount = mount_in(TABLE, Path(folder))
    assert (mount.may_upload_late, mount.is_shared) == (is_late, is_shared)


@pytest.fixture
def write(tmp_path, monkeypatch):
    """Round N is written at N * INTERVAL seconds. The function returns the rounds that are left."""

    def write(number, jobs, parts=1, rate=5.0):
        def at_its_time(path, *_):
            path.touch()
            os.utime(path, (number * INTERVAL,) * 2)

        monkeypatch.setattr(periodic, "write_checkpoint", at_its_time)
        *earlier, job = (f"{job:08x}" for job in range(jobs))
        checkpoint = PeriodicCheckpoint(tmp_path, number, job, parts)
        at_its_time(checkpoint.worker_file(0))
        write_part(checkpoint, 0, [], {}, {}, earlier, upload_rate=rate)
        found = periodic.parts_in(tmp_path)
        assert all(one.ranks() == {0} for one in found)
        return sorted(one.round for one in found)

    return write


@pytest.mark.parametrize("parts", [1, 2], ids=["whole", "the other server's parts are not visible"])
def test_a_slow_upload_always_has_a_recent_checkpoint_and_any_upload_has_one(write, parts):
    for number in range(60):
        kept = write(number, 1, parts)
        assert kept[0] == 0 and len(kept) <= 5
        assert number < 12 or any(120 <= (number - one) * INTERVAL <= 240 for one in kept)


@pytest.mark.parametrize("lifetime", [1, 3, 17])
def test_jobs_keep_what_they_resumed_from_and_the_disk_is_bounded(write, lifetime):
    for number in range(70):
        kept = write(number, 1 + number // lifetime)
        assert max(number // lifetime * lifetime - 1, 0) in kept and len(kept) <= 8


def test_other_file_systems_keep_two(write):
    assert [write(number, 1, rate=0) for number in range(4)][-1] == [2, 3]
