"""FSDP2 under the Trainer and accelerate: the choice of a mesh, and the job of this folder."""

import re
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

import pytest

if not find_spec("peft"):
    pytest.skip("pip install '.[huggingface]' in a clone", allow_module_level=True)

import torch
from safetensors.torch import load_file
from torch.torch_version import TorchVersion

from kvstore.bindings.accelerate.mesh import mesh_shape, remedy
from tests.bindings.frameworks.scenarios import assert_passes, scenarios_of
from tests.bindings.torch.local_steps.replica.test_sharded import launch, results
from tests.exported import export, files_in
from tests.launched import TIMINGS, Commands, run_ranks

pytestmark = pytest.mark.slow
needs_fsdp2 = pytest.mark.skipif(TorchVersion(version("accelerate")) < "1.12", reason="FSDP2 needs accelerate 1.12")

JOB = Path(__file__).with_name("fsdp_job.py")
LAUNCHED_JOB = Path(__file__).with_name("fsdp_launched_job.py")


@needs_fsdp2
@scenarios_of(JOB)
def test_two_machines_of_two_ranks(scenario, request, preloaded):
    assert_passes(request, JOB, lambda arguments, folder: run_ranks([*preloaded, *arguments], folder, 4, 600), 4)


@needs_fsdp2
@scenarios_of(LAUNCHED_JOB)
def test_launched_machines_of_two_and_three_ranks(scenario, request, preloaded, monkeypatch):
    monkeypatch.setenv("KVSTORE_TIMINGS", TIMINGS["KVSTORE_TIMINGS"])

    def start(arguments, folder):
        launch(["-n", "2"], [*preloaded, *arguments], "fsdp2,fsdp3")

    assert_passes(request, LAUNCHED_JOB, start, 5)


@needs_fsdp2
def test_a_launched_trainer_resumes_every_shard_from_a_periodic_checkpoint(tmp_path, preloaded):
    options = ["-n", "2", "--checkpoint-dir", str(tmp_path / "checkpoints"), "--checkpoint-every", "2"]
    for run in ("first", "second"):
        (tmp_path / run).mkdir()
        launch(options, [*preloaded, LAUNCHED_JOB, tmp_path / run, "periodic"], "fsdp2,fsdp2")
    assert list(results(tmp_path / "first").values()) == [[0, []]] * 4
    assert list(results(tmp_path / "second").values()) == [[4, [4]]] * 4


@needs_fsdp2
def test_sharded_models_are_exported(tmp_path, preloaded):
    options = ["-n", "2", "--checkpoint-dir", str(tmp_path / "checkpoints")]
    launch(options, [*preloaded, LAUNCHED_JOB, tmp_path, "export"], "fsdp2,fsdp2")
    assert len(list(tmp_path.glob("*/trainer/chat_template.jinja"))) == 4
    export(tmp_path / "checkpoints", tmp_path / "last")
    assert files_in(tmp_path / "last") == files_in(tmp_path / "0.0/overriding trainer")


@needs_fsdp2
def test_the_last_checkpoint_of_an_unfinished_job_has_the_global_weights_of_its_step(tmp_path, preloaded):
    options = ["-n", "2", "--checkpoint-dir", tmp_path / "checkpoints", "--checkpoint-every", "1"]
    with Commands() as commands:
        commands.LIMIT = 600
        command = [*preloaded, LAUNCHED_JOB, tmp_path, "unfinished"]
        output = commands.start_launcher(options, command, MACHINES="fsdp2,fsdp2").finish(code=1)
    assert "InterruptedError" in output

    report = export(tmp_path / "checkpoints", tmp_path / "last", last_checkpoint=True)
    step = re.search(r"the weights of step (\d+) ", report)[1]
    first, other = (torch.load(tmp_path / f"weights{machine}.{step}") for machine in range(2))
    mean = {name: (first[name] + other[name]) / 2 for name in first}
    torch.testing.assert_close(load_file(tmp_path / "last/model.safetensors"), mean, rtol=0, atol=1e-6)


@pytest.mark.parametrize(
    ("machines", "replica_size", "shape"),
    [
        ([[0, 1], [2, 3], [4, 5]], None, (3, 2)),
        ([[0, 1], [2, 3], [4, 5]], 3, (2, 3)),
        ([[0, 1, 2, 3]], 2, (2, 2)),
        ([[0, 1, 2, 3]], None, None),
        ([[0, 1, 2, 3]], 3, None),
        ([[0], [1]], None, None),
        ([[0, 2], [1, 3]], None, None),
        ([[0, 1], [2, 3, 4, 5]], None, None),
    ],
)
def test_a_replica_is_a_machine_or_has_the_given_size(machines, replica_size, shape):
    assert mesh_shape(machines, replica_size) == shape


def test_the_remedy_is_a_setting_only_if_one_exists():
    assert "dp_replicate_size=3, dp_shard_size=2" in remedy([[0, 1], [2, 3], [4, 5]])
    assert "dp_replicate_size 2 --parallelism_config_dp_shard_size 4" in remedy([list(range(8))])
    assert "remove FSDP" in remedy([[0], [1]]) and "remove FSDP" in remedy([[0, 1]])
