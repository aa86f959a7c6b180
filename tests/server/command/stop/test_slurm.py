"""deploy/slurm.sbatch under a real Slurm, which ends the job at its time limit."""

import os
import sys
import tempfile
from pathlib import Path

import pytest

from tests.scripts.test_network import needs_root
from tests.server.command.stop.jobs import WITH_HANDLER, assert_saves, processes_of, told, until
from tests.server.command.stop.slurm import slurm_cluster

pytestmark = [pytest.mark.slow, needs_root]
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
        HERE=str(here), KVSTORE_KERNELS="numpy", KVSTORE_CHECKPOINT_DIR=str(here / "checkpoints"),
        KVSTORE_CHECKPOINT_EVERY="1000",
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


def test_a_job_saves_at_its_time_limit(cluster, tmp_path):
    handled = tmp_path / "handled"
    job = submit(cluster, handled, WITH_HANDLER)
    told(handled, "ready")
    cluster.run("scancel", "--signal=USR1", job)  # what `sbatch --signal` sends before the limit
    reach_time_limit(cluster, job)

    told(handled, "caught")
    assert processes_of(handled, "slurm_script"), "the batch script waits for srun"
    assert_saves(handled)
    assert_ends_by_itself(cluster, job, handled)
