"""README's `trl sft`, with a smaller model, as the files in deploy/ start it."""

import os
import re
import shlex
import sys
import tempfile
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest

from scripts.tools.unchanged.tools import PYTHIA, TOOLS
from tests.docs.test_deploy import read
from tests.launched import GRADKV, ROOT, Commands, finish_all, reserved_port, run_to_end
from tests.scripts.test_network import needs_root
from tests.server.command.stop.jobs import until
from tests.server.command.stop.slurm import slurm_cluster

pytestmark = [
    pytest.mark.slow,
    pytest.mark.fresh_processes,
    pytest.mark.skipif(not find_spec("trl"), reason="pip install '.[trl]' in a clone"),
]

TOOL = TOOLS["trl-sft"]
BIN = Path(sys.executable).parent


@pytest.fixture
def variables(tmp_path, monkeypatch, forked_trainers):
    from huggingface_hub import snapshot_download

    snapshot_download(PYTHIA, allow_patterns=["*.json", "*.safetensors"])  # Slurm's nodes reach only each other
    for name, text in TOOL.files.items():
        (tmp_path / name).write_text(text)
    monkeypatch.chdir(tmp_path)
    return {
        "PATH": f"{BIN}:{os.environ['PATH']}",
        "HF_HUB_OFFLINE": "1",
        "HF_DATASETS_CACHE": str(tmp_path / "datasets"),
        "KVSTORE_STATE_DIR": str(tmp_path / "state"),
        "OMP_NUM_THREADS": "1",
    }


def assert_one_adapter(output):
    from safetensors.numpy import load_file

    assert re.search(r"the job has succeeded: .* worker 1 on \d+ %[;.]", output) and "gradkv3_" not in output, output
    run_to_end(*GRADKV, "export", "saved", "exported")
    np.testing.assert_equal(*(load_file(f"{folder}/adapter_model.safetensors") for folder in ("out", "exported")))


@needs_root
def test_two_nodes_of_slurm_train_through_a_requeue(variables, tmp_path):
    script, output = tmp_path / "job.sbatch", tmp_path / "output"
    script.write_text((ROOT / "deploy/local_steps.sbatch").read_text().replace("#SBATCH --gpus-per-node=1\n", ""))
    with tempfile.TemporaryDirectory(dir="/tmp") as folder, slurm_cluster(Path(folder), nodes=2) as cluster:
        options = "--parsable", "--cpus-per-task=1", f"--output={output}"
        job = cluster.run("sbatch", *options, str(script), *TOOL.train.split(), **variables)
        until(lambda: any(tmp_path.glob("saved/round-*.server-*")), 300)
        cluster.run("scontrol", "requeue", job)
        until(lambda: cluster.state(job) == "PENDING")
        cluster.run("scontrol", "update", f"JobId={job}", "StartTime=now+2")
        until(lambda: cluster.state(job) in ("COMPLETED", "FAILED"), 400)
        printed = output.read_text(errors="replace")  # the nodes' progress bars interleave within a character
        assert cluster.state(job) == "COMPLETED", printed
    assert "resuming from the checkpoint of round" in printed
    assert_one_adapter(printed)


def test_the_command_of_the_kubernetes_manifest(variables):
    [job] = read("local_steps.yaml")["spec"]["replicatedJobs"]
    [node] = job["template"]["spec"]["template"]["spec"]["containers"]
    assert TOOL.train.startswith(shlex.join(node["args"]))
    variables |= {one["name"]: one.get("value", "0123456789abcdef") for one in node["env"]}
    command = [*node["command"], *TOOL.train.split(), "--num_train_epochs", "0.2"]
    with reserved_port() as port, Commands() as commands:
        commands.LIMIT, variables["FIRST"] = 280, f"127.0.0.1:{port}"
        indices = range(job["template"]["spec"]["completions"])
        outputs = finish_all([commands.start(*command, JOB_COMPLETION_INDEX=str(one), **variables) for one in indices])
    assert_one_adapter(outputs[0])
