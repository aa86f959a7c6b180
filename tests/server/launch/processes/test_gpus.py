"""Which GPUs each process of `launch` and `join` sees. Variables and a script named nvidia-smi stand for the GPUs."""

import os
import re
import subprocess
import sys
from types import SimpleNamespace

import pytest

import kvstore
from kvstore.errors import ConfigError
from kvstore.factory import _with_local_rank
from kvstore.server.launch.plan import LaunchPlan
from kvstore.server.launch.processes import gpus
from kvstore.server.launch.processes.gpus import CUDA, HIP, ROCR, find_gpus
from kvstore.server.launch.processes.output import ProcessSlot
from kvstore.shared_types import Role


@pytest.mark.parametrize(
    ("environment", "each", "names", "expected"),
    [
        ({CUDA: "5, 3,7"}, 1, [CUDA], ["5", "3", "7", "5"]),
        ({CUDA: "0,1,2,3"}, 2, [CUDA], ["0,1", "2,3", "0,1"]),
        ({CUDA: "GPU-ab,MIG-cd,-1,4"}, 1, [CUDA], ["GPU-ab", "MIG-cd", "GPU-ab"]),
        ({HIP: "2,3", CUDA: "0"}, 1, [CUDA, HIP], ["2", "3"]),
        ({ROCR: "6,7"}, 1, [CUDA, HIP], ["0", "1"]),
        ({ROCR: "5,6,7", CUDA: "1,2"}, 1, [CUDA, HIP], ["1", "2"]),
    ],
)
def test_workers_divide_what_the_user_made_visible(environment, each, names, expected):
    found = find_gpus(environment, each)
    assert [found.of_worker(rank) for rank in range(len(expected))] == [dict.fromkeys(names, ids) for ids in expected]


def test_the_drivers_are_asked_where_no_variable_is_set(tmp_path, monkeypatch):
    monkeypatch.setattr(gpus, "AMD_NODES", tmp_path)
    monkeypatch.setattr(gpus, "WSL_NVIDIA_SMI", tmp_path / "missing")
    environment, tool = {"PATH": str(tmp_path)}, tmp_path / "nvidia-smi"
    with pytest.raises(ConfigError, match="--gpus-per-worker is 1, but this machine has 0 GPUs"):
        find_gpus(environment, 1)
    for node, simds in enumerate((0, 440, 440, 440)):
        (tmp_path / str(node)).mkdir()
        (tmp_path / str(node) / "properties").write_text(f"cpu_cores_count 0\nsimd_count {simds}\n")
    assert find_gpus(environment).ids == ("0", "1", "2")
    tool.write_text("#!/bin/sh\necho 'GPU 0: NVIDIA A100 (UUID: GPU-aa)'\necho 'GPU 1: NVIDIA A100 (UUID: GPU-bb)'\n")
    tool.chmod(0o700)
    assert find_gpus(environment).ids == ("0", "1")
    tool.write_text(tool.read_text() + "echo '  MIG 1g.5gb      Device  0: (UUID: MIG-cc)'\n")
    assert find_gpus(environment).ids == ("MIG-cc",)


def test_wsl_has_gpus_although_nvidia_smi_is_not_on_the_path(tmp_path, monkeypatch):
    (tool := tmp_path / "nvidia-smi").write_text("#!/bin/sh\necho 'GPU 0: NVIDIA GeForce RTX 4090 (UUID: GPU-aa)'\n")
    tool.chmod(0o700)
    monkeypatch.setattr(gpus, "WSL_NVIDIA_SMI", tool)
    assert find_gpus({"PATH": str(tmp_path / "bin")}, 1).ids == ("0",)


@pytest.mark.parametrize("hidden", ["", "-1", "NoDevFiles"])
def test_hidden_gpus_are_not_given_out(hidden):
    with pytest.raises(ConfigError, match=f"0 GPUs in CUDA_VISIBLE_DEVICES='{hidden}'"):
        find_gpus({CUDA: hidden}, 1)


def test_by_default_workers_see_all_and_are_told_so():
    inherited = {CUDA: "0,1", "KVSTORE_LOCAL_RANK": "9"}
    plan = LaunchPlan(command=("true",), workers=2, servers=1, gpus=find_gpus(inherited))
    worker = plan.environment(ProcessSlot(Role.WORKER, 1), 1, inherited)
    assert (worker[CUDA], worker["KVSTORE_LOCAL_RANK"], worker.get("LOCAL_RANK")) == ("0,1", "1", None)
    assert "--gpus-per-worker 1" in plan.gpus.remark(2)
    assert plan.gpus.remark(1) == find_gpus({CUDA: "0"}).remark(2) == find_gpus(inherited, 1).remark(2) == ""


def test_servers_see_none_unless_they_are_given_one():
    plan = LaunchPlan(command=("true",), workers=2, servers=1, gpus=find_gpus({CUDA: "0,1"}, 1), server_env={CUDA: "2"})
    seen = [plan.environment(ProcessSlot(role, 0), 1, {CUDA: "0,1"})[CUDA] for role in (Role.SCHEDULER, Role.SERVER)]
    assert seen == ["-1", "2"]


def test_a_launcher_without_workers_needs_no_gpu():
    plan = LaunchPlan(command=("true",), workers=2, servers=1, remote_workers=2, gpus=gpus.Gpus(per_worker=1))
    assert "join --gpus-per-worker 1 gradkv3_" in plan.invitation({})


def test_the_local_rank_of_a_worker_that_was_started_by_hand(monkeypatch):
    def local_rank(root, **variables):
        monkeypatch.setattr(os, "environ", variables)
        store = _with_local_rank(SimpleNamespace(rank=3, num_slots=4), kvstore.Config(root_uri=root))
        return kvstore.KVStore.local_rank.fget(store)

    assert kvstore.create("device").local_rank == 0
    assert local_rank("127.0.0.1") == 3
    assert local_rank("node1", OMPI_COMM_WORLD_LOCAL_RANK="1") == 1
    with pytest.raises(ConfigError, match="set KVSTORE_LOCAL_RANK"):
        local_rank("node1", SLURM_LOCALID="0")  # which sbatch sets for the script


WORKER = """
import os, kvstore
with kvstore.create("dist_gossip") as kv:
    print("sees", kv.rank, kv.local_rank, os.environ["CUDA_VISIBLE_DEVICES"], os.environ.get("LOCAL_RANK"), flush=True)
"""


@pytest.mark.slow
def test_launch_and_join_on_one_machine():
    server, worker = [sys.executable, "-m", "kvstore.server"], ["--", sys.executable, "-c", WORKER]
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "env": {**os.environ, CUDA: "4,6"}}
    launch = [*server, "launch", "--gossip", "-n", "3", "--remote-workers", "1", "--host", "127.0.0.1"]
    with subprocess.Popen([*launch, "--gpus-per-worker", "1", *worker], **options) as launcher:
        try:
            invitation = next(line for line in launcher.stdout if "gradkv join" in line)
            joined = subprocess.run([*server, *invitation.split()[1:5], *worker], timeout=100, check=False, **options)
            output = joined.stdout + launcher.communicate(timeout=100)[0]
        finally:
            launcher.terminate()
    assert sorted(re.findall(r"sees (.*)", output)) == ["0 0 4 None", "1 1 6 None", "2 2 4 None"], output
    assert "3 workers share 2 GPUs" in joined.stdout
