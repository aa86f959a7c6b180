"""deploy/slurm.sbatch under a real Slurm, which ends the job at its time limit."""

import os
import sys
import tempfile
from pathlib import Path

import pytest

from tests.scripts.test_network import needs_root
from tests.server.command.stop.jobs import (
    WITH_HANDLER,
    WITHOUT_HANDLER,
    assert_resumes,
    assert_saves,
    checkpoints_on_stop_only,
    processes_of,
    told,
    until,
)
from tests.server.command.stop.slurm import slurm_cluster

pytestmark = [pytest.mark.fresh_processes, pytest.mark.slow, needs_root]
SCRIPT = Path(__file__).resolve().parents[4] / "deploy/slurm.sbatch"


@pytest.fixture
def cluster():
    with tempfile.TemporaryDirectory(dir="/tmp") as folder, slurm_cluster(Path(folder)) as cluster:
        yield cluster


def submit(cluster, here, program):
    """Return the job's id. As the script advises, its line for GPUs is deleted."""
    here.mkdir(exist_ok=True)
    script = here / "slurm.sbatch"
    script.write_text(SCRIPT.read_text().replace("#SBATCH --gpus-per-node=4\n", ""))
    options = ["--parsable", "--nodes=1", "--ntasks-per-node=2", "--cpus-per-task=1", f"--output={here / 'output'}"]
    return cluster.run(
        "sbatch", *options, str(script), "-c", program, PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        HERE=str(here), KVSTORE_KERNELS="numpy", **checkpoints_on_stop_only(here),
    )  # fmt: skip


def reach_time_limit(cluster, job):
    """Slurm checks the limits every 30 s."""
    cluster.run("scontrol", "update", f"JobId={job}", "EndTime=now+2")


def assert_ends_by_itself(cluster, job, here):
    """Slurm would send SIGKILL after 30 s."""
    until(lambda: cluster.state(job) == "TIMEOUT" and not processes_of(here), 20)
    output = (here / "output").read_text()
    assert "DUE TO TIME LIMIT" in output
    assert "Traceback" not in output and "Unable to" not in output, output  # as srun says of another attempt


def test_jobs_with_and_without_a_handler_save_at_their_time_limit(cluster, tmp_path):
    handled, plain = tmp_path / "handled", tmp_path / "plain"
    job, plain_job = submit(cluster, handled, WITH_HANDLER), submit(cluster, plain, WITHOUT_HANDLER)
    told(handled, "ready")
    told(plain, "ready")
    cluster.run("scancel", "--signal=USR1", job)  # what `sbatch --signal` sends before the limit
    reach_time_limit(cluster, job)
    reach_time_limit(cluster, plain_job)

    told(handled, "caught")
    assert processes_of(handled, "slurm_script"), "the batch script waits for srun"
    assert_saves(handled)
    assert_ends_by_itself(cluster, job, handled)

    until(lambda: cluster.state(plain_job) != "RUNNING")
    assert_ends_by_itself(cluster, plain_job, plain)
    assert not list(plain.glob("resumed-*"))
    again = submit(cluster, plain, WITHOUT_HANDLER)
    assert_resumes(plain)
    until(lambda: cluster.state(again) == "COMPLETED")
