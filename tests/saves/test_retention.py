"""What stays in the directory of `save_checkpoint` while no replica knows whether the others have saved."""

import logging
import os
import signal
import subprocess
import sys
from contextlib import nullcontext, suppress

import pytest

from kvstore.checkpoint.drafts import ABANDONED_AFTER_SECONDS
from kvstore.checkpoint.format import atomic_write
from kvstore.checkpoint.periodic import PeriodicCheckpoint, latest_whole, write_part
from kvstore.errors import CheckpointError
from tests.kvstore.conftest import make_job
from tests.saves.faults import FULL, Disk

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from tests.saves.ways import Replicas

pytestmark = pytest.mark.slow

__all__ = ["make_job"]

FILES = [f"local_steps.{owner}.0.safetensors" for owner in (0, 1, "outer")]


@pytest.fixture
def disk(tmp_path):
    with Disk(tmp_path).intercepted() as disk:
        yield disk


def save(way, disk, folder, fails):
    """Only replica 1's disk is ever full."""
    disk.thread.rank = rank = way.local.replica
    with disk.failing(1, FULL, 0) if fails and rank == 1 else nullcontext(), suppress(CheckpointError):
        way.local.save_checkpoint(folder)


def loaded(make_job, folder, **settings):
    return make_job(2).parallel(lambda kv: Replicas(kv, folder, **settings).load())


@pytest.mark.parametrize("settings", [{"sync_every": 6}, {"sync_every": 6, "delay": 4}, {"sync_every": 1}])
@pytest.mark.parametrize("first_failure", [1, 2, 7, 9, 11])
def test_a_replica_whose_disk_stays_full_keeps_a_checkpoint_loadable(make_job, disk, settings, first_failure):
    """A save in every step, also many between two rounds."""

    def work(kv):
        way, states, most = Replicas(kv, disk.folder, **settings), [], 0
        for number in range(20):
            states.append(way.advance())
            save(way, disk, disk.folder, fails=number >= first_failure)
            most = max(most, len(list(disk.folder.glob(f"local_steps.{kv.rank}.*"))))
        return states[:first_failure], most

    (first, most), (second, _) = make_job(2).parallel(work)
    states = loaded(make_job, disk.folder, **settings)
    assert tuple(states) in zip(first, second, strict=True)
    assert states[0][0] >= first_failure - 2 * settings["sync_every"]
    assert most <= 4


def test_a_later_save_elsewhere_does_not_vouch_for_one_that_failed(make_job, disk, caplog):
    def work(kv):
        way = Replicas(kv, disk.folder / "last", sync_every=4)
        state = way.advance()
        way.save()
        way.train(4)
        save(way, disk, way.folder, fails=True)
        save(way, disk, disk.folder / "best", fails=False)
        way.train(8)
        return state

    with caplog.at_level(logging.INFO, "kvstore"):
        assert make_job(2).parallel(work) == loaded(make_job, disk.folder / "last", sync_every=4)
    assert "is incomplete: replica 1 did not save" in caplog.text
    assert caplog.text.count("loading the one before it") == 1


def test_the_previous_checkpoint_outlasts_a_replica_that_is_lost_before_it_saves(make_job, disk):
    job = make_job(2, min_workers=1)
    ways = job.parallel(lambda kv: Replicas(kv, disk.folder))

    def work(kv):
        state = ways[kv.rank].advance()
        ways[kv.rank].save()
        ways[kv.rank].train(2)
        return state

    states = job.parallel(work)
    job.stores[1].close()
    job.stores[0].barrier()  # so the survivor knows of it
    ways[0].save()
    ways[0].train(4)
    assert loaded(make_job, disk.folder) == states


@pytest.mark.parametrize("end", ["finish", "close", "a round"])
@pytest.mark.parametrize("savers", [{0, 1}, {0}])
def test_only_the_latest_checkpoint_stays(make_job, disk, end, savers):
    def work(kv):
        way = Replicas(kv, disk.folder)
        for _ in range(3):
            way.train(2)
            if kv.rank in savers:
                way.save()
        {"finish": way.local.finish, "close": way.local.close, "a round": way.settle}[end]()

    make_job(2).parallel(work)
    assert disk.files() == [name for name in FILES if 1 in savers or name != FILES[1]]


def test_jobs_that_end_right_after_saving_do_not_fill_the_directory(make_job, disk):
    def work(kv):
        way = Replicas(kv, disk.folder, sync_every=100)
        if number:
            assert way.load()[0] == number
        way.advance()
        way.save()

    for number in range(4):  # noqa: B007
        make_job(2).parallel(work)
    assert len(disk.files()) == 2 * len(FILES)


def test_a_server_that_cannot_write_does_not_let_the_parts_of_others_pile_up(tmp_path):
    for number in range(1, 10):
        for part in (0, 1) if number == 1 else (0,):
            write_part(PeriodicCheckpoint(tmp_path, number, "0123abcd", 2), part, [], {}, {})
    assert latest_whole(tmp_path).round == 1
    assert sorted(file.name.split(".")[0] for file in tmp_path.iterdir()) == [f"round-{n}" for n in (1, 1, 8, 9)]


def test_only_the_drafts_of_writers_that_are_gone_are_removed(tmp_path):
    program = (
        "import os, pathlib, sys; from kvstore.checkpoint.format import atomic_write\n"
        "with atomic_write(pathlib.Path(sys.argv[1])): os.kill(os.getpid(), 9)"
    )
    killed = subprocess.run([sys.executable, "-c", program, tmp_path / "killed"], check=False, timeout=120)
    assert killed.returncode == -signal.SIGKILL and len(list(tmp_path.iterdir())) == 1
    recent, old = (tmp_path / f".gradkv-00000000-{name}.tmp" for name in ("recent", "old"))  # of another host
    recent.touch()
    old.touch()
    os.utime(old, (0, old.stat().st_mtime - 2 * ABANDONED_AFTER_SECONDS))
    with atomic_write(tmp_path / "slow") as slow, atomic_write(tmp_path / "fast") as fast:
        slow.write(b"slow")
        fast.write(b"fast")
    assert sorted(file.name for file in tmp_path.iterdir()) == [recent.name, "fast", "slow"]
