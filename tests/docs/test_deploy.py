"""The files for clusters say what Kubernetes, JobSet and Kubeflow Trainer understand, and fit the project."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path
from typing import Any

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
FILES = sorted((ROOT / "deploy").iterdir())


def read(name: str) -> Any:
    yaml = pytest.importorskip("yaml", reason="PyYAML is not installed")
    return yaml.safe_load((ROOT / "deploy" / name).read_text())


@pytest.mark.parametrize(
    ("name", "model"),
    [
        ("jobset.yaml", "JobsetV1alpha2JobSet"),
        ("local_steps.yaml", "JobsetV1alpha2JobSet"),
        ("kubeflow.yaml", "TrainerV1alpha1ClusterTrainingRuntime"),
    ],
)
def test_every_field_is_in_the_published_schema(name: str, model: str) -> None:
    models = pytest.importorskip("kubeflow_trainer_api.models", reason="kubeflow-trainer-api is not installed")
    manifest = read(name)
    assert getattr(models, model).from_dict(manifest).to_dict() == manifest  # which leaves out what it does not know


def test_the_runtime_is_the_same_job() -> None:
    assert read("kubeflow.yaml")["spec"]["template"]["spec"] == read("jobset.yaml")["spec"]


@pytest.mark.parametrize("name", ["jobset.yaml", "local_steps.yaml"])
def test_pods_have_shared_memory(name: str) -> None:
    pod = read(name)["spec"]["replicatedJobs"][0]["template"]["spec"]["template"]["spec"]
    mounted = {mount["mountPath"]: mount["name"] for mount in pod["containers"][0]["volumeMounts"]}
    assert {"name": mounted["/dev/shm"], "emptyDir": {"medium": "Memory"}} in pod["volumes"]


def test_the_image_has_a_compiler_for_triton() -> None:
    assert re.search(r"^RUN .*apt-get install .* gcc libc6-dev", (ROOT / "deploy/Dockerfile").read_text(), re.MULTILINE)


def test_all_files_are_found() -> None:
    assert [path.name for path in FILES] == [
        "Dockerfile",
        "grafana.json",
        "jobset.yaml",
        "kubeflow.yaml",
        "local_steps.sbatch",
        "local_steps.yaml",
        "sky_first.yaml",
        "sky_spot.yaml",
        "slurm.sbatch",
    ]


def test_there_is_a_gpu_for_each_worker() -> None:
    (node,) = read("jobset.yaml")["spec"]["replicatedJobs"][0]["template"]["spec"]["template"]["spec"]["containers"]
    workers = next(variable["value"] for variable in node["env"] if variable["name"] == "PET_NPROC_PER_NODE")
    assert node["resources"]["limits"]["nvidia.com/gpu"] == workers
    options = dict(re.findall(r"^#SBATCH --(.+)=(.+)", (ROOT / "deploy" / "slurm.sbatch").read_text(), re.MULTILINE))
    assert options["gpus-per-node"] == options["ntasks-per-node"]


def test_the_script_for_the_store_refuses_to_train_each_task_alone() -> None:
    command = ["/bin/bash", ROOT / "deploy/slurm.sbatch", "trl"]
    done = subprocess.run(command, env={"KVSTORE_LOCAL_STEPS": "{}"}, capture_output=True, text=True, check=False)
    assert done.returncode == 2 and "local_steps.sbatch" in done.stderr
