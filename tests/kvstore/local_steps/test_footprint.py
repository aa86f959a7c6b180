"""A job knows the memory and disk space that it needs, and says so if the machine has less."""

import re
from pathlib import Path

import numpy as np
import pytest

import kvstore
from kvstore.checkpoint.mounts import Mount
from kvstore.checkpoint.placement import MachinePlacement
from kvstore.local_steps.footprint import Footprint
from kvstore.runtime.resources import FreeMemory, free_disk, free_memory
from kvstore.server.measure.plan import PlannedJob, describe_needs
from scripts.bench.memory import measure
from tests.launched import ROOT

PAGE = (ROOT / "docs/measured/performance.md").read_text()
TABLE = {
    (job, dtype): [int(figure) for figure in figures.split("|")]
    for job, dtype, figures in re.findall(r"^\| (.*checkpoints.*) \| (b?float\d\d) \|(.*)\|$", PAGE, re.MULTILINE)
}
JOINED = MachinePlacement(servers=0, folder=Path("state"), has_joined=True, keeps_copy=True)


def test_the_table_has_the_figures_that_a_job_expects():
    assert len(TABLE) == 5
    for (job, dtype), figures in TABLE.items():
        places = [MachinePlacement()] * 2 if "no checkpoints" in job else [MachinePlacement(folder=Path()), JOINED]
        first, joined = (Footprint(1, int(dtype[-2:]) / 8, one, "delay" in job, "fragments" in job) for one in places)
        assert figures == [first.worker_memory, first.server_memory, first.disk, joined.disk], job


def test_plan_prints_them():
    assert re.findall(r"([\d.]+) GB", describe_needs(PlannedJob(8, 1e9, 1.0, 1e7, 0.1))) == [
        "46.0",
        "64.0",
        "19.0",
        "64.0",
    ]


@pytest.mark.slow
@pytest.mark.fresh_processes
@pytest.mark.parametrize(
    ("case", "job", "dtype"),
    [("delay", "checkpoints and a delay", "float32"), ("fragments", "checkpoints, a delay and fragments", "bfloat16")],
)
def test_the_table_holds_for_a_real_job(case, job, dtype):
    """Of the 250 MB per process that the table leaves out, 60 MB may be buffers which the warm-up has not needed."""
    pytest.importorskip("torch")
    worker, servers, first_disk, joined_disk = TABLE[job, dtype]
    found, fixed = measure(case, 20, dtype), 60 / 20
    for name in ("first worker", "joined worker"):
        assert 0.75 * worker <= found[name] <= min(worker + fixed, 5 * 4), found
    assert servers / 2 <= found["servers"] <= servers + fixed, found
    # A short job may not get to write three checkpoints.
    assert first_disk / 4 <= found["first disk"] <= first_disk + 0.1, found
    assert joined_disk / 4 <= found["joined disk"] <= joined_disk + 0.1, found


@pytest.mark.slow
@pytest.mark.parametrize(("memory", "disk"), [(44e6, 52e6), (43e6, 52e6), (44e6, 51e6)])
def test_a_job_warns_before_its_first_step_only_of_what_is_short(make_job, tmp_path, monkeypatch, caplog, memory, disk):
    monkeypatch.setattr("kvstore.local_steps.engine.free_memory", lambda: FreeMemory(memory, True))
    monkeypatch.setattr("kvstore.checkpoint.placement.free_disk", lambda _: disk - 1000)
    monkeypatch.setattr("kvstore.checkpoint.placement.mount_of", lambda _: Mount("ext4"))
    (kv,) = make_job(1, checkpoint_dir=str(tmp_path)).stores
    (tmp_path / "round-1.0123abcd.worker-0").write_bytes(bytes(1000))
    kvstore.LocalSteps(kv, {"w": np.zeros(10**6, np.float32)}, 4, delay=1, compression_params=None)
    assert bool(re.search("memory.* 44 MB .* are free .* raise the container's limit", caplog.text)) == (memory < 44e6)
    assert bool(re.search(f"disk space.* 52 MB .*{tmp_path}.*--checkpoint-dir", caplog.text)) == (disk < 52e6)


@pytest.mark.slow
@pytest.mark.parametrize(("memory", "warns"), [(95e6, False), (94e6, True)])
def test_checkpoints_on_a_tmpfs_count_as_memory(make_job, tmp_path, monkeypatch, caplog, memory, warns):
    """The job needs 44 MB for itself and 52 MB for files, of which an earlier checkpoint has taken 1 MB already."""
    monkeypatch.setattr("kvstore.local_steps.engine.free_memory", lambda: FreeMemory(memory, True))
    monkeypatch.setattr("kvstore.checkpoint.placement.mount_of", lambda _: Mount("tmpfs"))
    (kv,) = make_job(1, checkpoint_dir=str(tmp_path)).stores
    (tmp_path / "round-1.0123abcd.worker-0").write_bytes(bytes(10**6))
    kvstore.LocalSteps(kv, {"w": np.zeros(10**6, np.float32)}, 4, delay=1, compression_params=None)
    assert re.findall(r"out of memory.* up to (\d+) MB .*--checkpoint-dir to a disk", caplog.text) == ["95"] * warns


def test_a_joined_machine_gets_its_own_remedies():
    needs = Footprint(10**9, 4, JOINED)
    assert re.search("48.0 GB.*KVSTORE_STATE_DIR.*--no-local-checkpoints", needs.disk_warning(10**10))
    assert "another machine" not in needs.memory_warning(FreeMemory(10**10, False))
    assert needs.disk_warning(None) is needs.memory_warning(None) is None


V2 = {"memory.max": "5000", "memory.current": "4000", "memory.stat": "anon 9\nactive_file 200\ninactive_file 30"}
V1 = {"memory.limit_in_bytes": "5000", "memory.usage_in_bytes": "4000", "memory.stat": "total_inactive_file 230"}


@pytest.mark.parametrize(
    ("own", "groups", "expected"),
    [
        ("0::/", {"": V2}, (1230, True)),
        ("0::/job/step", {"job": V2, "job/step": V2 | {"memory.max": "max"}}, (1230, True)),
        ("5:cpu:/\n4:memory:/docker/abc", {"memory": V1}, (1230, True)),
        ("4:memory:/", {"memory": V1 | {"memory.limit_in_bytes": str(2**63 - 4096)}}, (8192, False)),
        ("unreadable", {}, (8192, False)),
    ],
)
def test_free_memory_is_the_least_of_the_host_and_all_its_cgroups(tmp_path, own, groups, expected):
    files = {"proc/meminfo": "MemFree: 1 kB\nMemAvailable:  8 kB\nHugePages_Total: 0", "proc/self/cgroup": own}
    files |= {f"sys/fs/cgroup/{group}/{name}": text for group, one in groups.items() for name, text in one.items()}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    assert free_memory(tmp_path) == expected


def test_this_machine_tells_both_and_a_system_without_proc_nothing(tmp_path):
    assert free_memory().size > 1e8 and free_disk(tmp_path / "not/yet") > 1e6
    assert free_memory(tmp_path) is None
