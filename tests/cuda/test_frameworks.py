"""Hugging Face's Trainer, accelerate and Lightning on two machines of two GPUs, from the start to a resumed run."""

from importlib.util import find_spec
from pathlib import Path
from statistics import median

import pytest

from tests.cuda.machines import under_launch, under_torchrun

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")
pytestmark = pytest.mark.gpu

PROGRAM = Path(__file__).with_name("frameworks_job.py")
PACKAGES = {"trainer": "transformers", "accelerate": "accelerate", "lightning": "lightning"}
DTYPES = {
    "32-true": (torch.float32, torch.float32),
    "bf16-mixed": (torch.float32, torch.bfloat16),
    "bf16-true": (torch.bfloat16, torch.bfloat16),
    "16-mixed": (torch.float32, torch.float16),
}
"""Of the weights and of a layer's output, by Lightning's name of the precision."""
JOBS = [
    ("trainer", "torchrun", ["compression:32-true", "local_steps:bf16-mixed"]),
    ("trainer", "launch", ["compression:bf16-true", "local_steps:32-true"]),
    ("accelerate", "torchrun", ["compression:bf16-mixed", "local_steps:32-true", "local_steps:16-mixed"]),
    ("accelerate", "launch", ["compression:32-true", "local_steps:bf16-true"]),
    ("lightning", "torchrun", ["compression:32-true", "local_steps:bf16-true"]),
    ("lightning", "launch", ["compression:bf16-mixed", "local_steps:32-true"]),
]
"""Each method of each framework runs under both launchers, and in both float32 and bfloat16."""


@pytest.mark.parametrize(("framework", "launcher", "cases"), JOBS, ids=[f"{job[0]}-{job[1]}" for job in JOBS])
def test_a_framework_trains_saves_and_resumes(framework, launcher, cases, preloaded, tmp_path):
    if find_spec(PACKAGES[framework]) is None:
        pytest.skip(f"{PACKAGES[framework]} is not installed: scripts/test installs it")
    if launcher == "torchrun":
        under_torchrun(preloaded, PROGRAM, tmp_path, tmp_path, framework, *cases)
    else:
        under_launch(preloaded, PROGRAM, tmp_path, framework, *cases)
    for case in cases:
        processes = [torch.load(tmp_path / case / f"{machine}.{gpu}.pt") for machine in (0, 1) for gpu in (0, 1)]
        check_devices(case, processes, ranks=4 if launcher == "torchrun" else 2)
        check_training(case, processes)
        if framework == "lightning":
            check_saved_after_fit(tmp_path / case)


def check_devices(case, processes, ranks):
    weight_dtype, output_dtype = DTYPES[case.partition(":")[2]]
    for number, runs in enumerate(processes):
        for run in runs:
            assert (run["backends"], run["ranks"]) == ("cuda:nccl", ranks), case
            assert run["outputs"] == {(f"cuda:{number % 2}", str(output_dtype))}, case
            assert run["weights"].dtype == weight_dtype, case


def check_training(case, processes):
    first, _ = processes[0]
    assert len(first["ratios"]) >= (8 if case.startswith("compression") else 2), case
    # Some steps also compare a sample of the weights. So few rounds get four bits, and their factors add 40 %.
    assert median(first["ratios"]) > (3 if case.startswith("compression") else 2.5), case
    for whole, resumed in processes:
        assert len(whole["losses"]) == 8 and whole["losses"][-1] < 0.7 * whole["losses"][0], case
        assert resumed["losses"] == whole["losses"][4:], case
        assert torch.equal(whole["weights"], first["weights"]), case
        assert torch.equal(resumed["weights"], first["weights"]), case


def check_saved_after_fit(folder):
    """It has all that the checkpoint of the last step has, which was written while the model was on the GPU."""
    for disk in folder.glob("disk*"):
        during, after = (torch.load(disk / name, "cpu") for name in ("step=8.ckpt", "after_fit.ckpt"))
        torch.testing.assert_close(after["state_dict"], during["state_dict"], rtol=0, atol=0)
        if folder.name.startswith("compression"):
            assert after["callbacks"]["gradkv.CompressionCallback"] == during["callbacks"]["gradkv.CompressionCallback"]
        else:
            files = [saved["callbacks"]["gradkv.LocalStepsCallback"]["state"]["files"] for saved in (during, after)]
            assert files[0].keys() == files[1].keys() and len(files[1]) >= 2
