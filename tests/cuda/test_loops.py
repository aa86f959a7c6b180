"""Bare PyTorch loops on two machines of two GPUs over NCCL, from start to save and resume."""

import json
import time
from pathlib import Path

import pytest

from tests.bindings.frameworks.scenarios import assert_passes, scenarios_of
from tests.cuda.machines import under_launch, under_torchrun, visible_devices
from tests.launched import Commands, finish_all, torchrun

pytestmark = pytest.mark.gpu

IN_ONE_GROUP = Path(__file__).with_name("loops_in_one_group.py")
THROUGH_ONE_PORT = Path(__file__).with_name("loops_through_one_port.py")
ELASTIC = Path(__file__).with_name("loops_elastic.py")


@scenarios_of(IN_ONE_GROUP)
def test_in_one_process_group(scenario, request, preloaded):
    def start(arguments, folder):
        under_torchrun(preloaded, arguments[0], folder, *arguments[1:], timeout=600)

    assert_passes(request, IN_ONE_GROUP, start, 4)


@scenarios_of(THROUGH_ONE_PORT)
def test_through_one_port(scenario, request, preloaded):
    assert_passes(request, THROUGH_ONE_PORT, lambda arguments, _: under_launch(preloaded, *arguments), 4)


def wait_for(folder, pattern, count=1, job=None):
    deadline = time.monotonic() + 300
    while len(list(folder.glob(pattern))) < count:
        assert job is None or job.process.poll() is None, (job.wait(), job.printed)
        assert time.monotonic() < deadline, f"no {pattern} has come"
        time.sleep(0.05)


def test_a_job_resumes_after_sigterm_and_a_machine_joins_it(tmp_path, preloaded):
    """In bfloat16 with master weights, a fused optimizer and teachers. One machine has DDP, and the others FSDP2."""
    first, second, third = visible_devices(3, 2)
    program, saved = [*torchrun(preloaded, 2), ELASTIC, tmp_path], tmp_path / "saved"
    options = ["-n", 2, "--max-workers", 3, "--gpus-per-worker", 2, "--host", "127.0.0.1"]
    options += ["--checkpoint-dir", saved, "--checkpoint-every", 2]
    devices = {"CUDA_VISIBLE_DEVICES": f"{first},{second}"}

    with Commands() as commands:
        commands.LIMIT = 300
        job = commands.start_launcher(options, [*program, "first"], **devices)
        wait_for(saved, "round-2.*.worker-?", 2, job)  # periodic
        wait_for(saved, "round-3.*.worker-?", 2, job)  # on SIGTERM
        wait_for(saved, "round-3.*.server-0-of-1", 1, job)
        job.process.terminate()
        job.wait()

        job = commands.start_launcher(options, [*program, "resumed"], **devices)
        wait_for(tmp_path, "training", 1, job)
        joiner = commands.start_joiner(job.token, [*program, "resumed"], MACHINE="2", CUDA_VISIBLE_DEVICES=third)
        finish_all([job, joiner])

    before = [json.loads((tmp_path / f"first{rank}.json").read_text()) for rank in range(4)]
    after = [json.loads((tmp_path / f"resumed{rank}.json").read_text()) for rank in range(6)]
    for uninterrupted, resumed in zip(before, after, strict=False):
        assert resumed["began"] == 6
        assert resumed["history"]["7"] == uninterrupted["history"]["7"]
        assert resumed["loss"] < 0.6 * uninterrupted["initial loss"]
    assert len({result["weights"] for result in after}) == 1
    last = max(after[0]["history"], key=int)
    assert len({result["history"][last]["registered"] for result in after}) == 1
    assert after[4]["history"][last] == after[5]["history"][last] != after[0]["history"][last]
