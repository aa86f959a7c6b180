"""A worker's place, from the variables of torchrun and Slurm."""

from __future__ import annotations

import pytest

from kvstore.config import Config
from kvstore.errors import ConfigError
from kvstore.launchers.adapters import find_adapter
from kvstore.launchers.place import WorkerPlace, scheduler_address
from kvstore.launchers.slurm import first_host

TORCHRUN = {
    "TORCHELASTIC_RUN_ID": "none", "RANK": "5", "WORLD_SIZE": "8", "LOCAL_RANK": "1", "GROUP_RANK": "1",
    "GROUP_WORLD_SIZE": "2", "MASTER_ADDR": "10.0.0.1",
}  # fmt: skip
SBATCH = {
    "SLURM_JOB_ID": "77", "SLURM_NTASKS": "8", "SLURM_JOB_NODELIST": "gpu[07-08]", "SLURM_PROCID": "0",
    "SLURM_LOCALID": "0", "SLURM_NODEID": "0",
}  # fmt: skip
SRUN = SBATCH | {
    "SLURM_STEP_ID": "3", "SLURM_STEP_NUM_TASKS": "8", "SLURM_STEP_NODELIST": "gpu[07-08]", "SLURM_STEP_NUM_NODES": "2",
    "SLURM_PROCID": "5", "SLURM_LOCALID": "1", "SLURM_NODEID": "1",
}  # fmt: skip


def test_both_launchers_say_the_same() -> None:
    assert find_adapter(TORCHRUN).place == WorkerPlace(5, 8, 1, 1, 2, "10.0.0.1")
    assert find_adapter(SRUN).place == WorkerPlace(5, 8, 1, 1, 2, "gpu07")
    assert find_adapter(SRUN | TORCHRUN).place == find_adapter(TORCHRUN).place, "torchrun may run under srun"


def test_a_batch_script_is_no_worker() -> None:
    """Slurm calls it task 0, though nobody started the others."""
    assert find_adapter(SBATCH) is None


def test_what_started_again_is_another_run() -> None:
    again = find_adapter({**SRUN, "SLURM_RESTART_COUNT": "1"})
    assert again is not None and again.step == "77.3.1"


@pytest.mark.parametrize(
    ("hosts", "first"),
    [
        ("a", "a"),
        ("a,b", "a"),
        ("gpu-node-[012,014-16],x", "gpu-node-012"),
        ("rack[2-4,7]-gpu[01-16],b", "rack2-gpu01"),
    ],
)
def test_first_host(hosts: str, first: str) -> None:
    assert first_host(hosts) == first


@pytest.mark.parametrize(
    ("environment", "text"),
    [
        ({**TORCHRUN, "GROUP_RANK": ""}, "did not set GROUP_RANK"),
        ({**TORCHRUN, "RANK": "first"}, "RANK='first'"),
        ({**SRUN, "SLURM_PROCID": "0"}, "task 0 on machine 1 of the job.*gpu07"),
    ],
)
def test_refusals(environment: dict[str, str], text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        find_adapter(environment)


def test_a_machine_whose_name_is_loopback_to_itself_uses_its_outward_address(monkeypatch):
    monkeypatch.setattr("kvstore.launchers.place.resolve", lambda *_: "127.0.1.1")
    monkeypatch.setattr("kvstore.launchers.place.outward_host", lambda _: "192.0.2.7")
    assert scheduler_address(WorkerPlace(0, 2, 0, 0, 2, "gpu07"), Config()) == "192.0.2.7"
