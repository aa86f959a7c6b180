"""`LocalSteps` under `gradkv launch`, with machines that shard the model, beside machines that do not."""

import json
import os
import re
import subprocess
import time
from pathlib import Path

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from tests.bindings.frameworks.scenarios import assert_passes, scenarios_of
from tests.launched import GRADKV, VARIABLES, run_to_end

pytestmark = pytest.mark.slow

JOB, ELASTIC = Path(__file__).with_name("sharded_job.py"), Path(__file__).with_name("sharded_elastic.py")
TIMINGS = '{"step": [0.01, 0.02, 0.01]}'
"""Machine 1 is a straggler, and the jobs are too short for advice on blocked time."""


def launch(options, command, machines):
    run_to_end(*GRADKV, "launch", *options, "--", *command, timeout=600, MACHINES=machines, KVSTORE_TIMINGS=TIMINGS)


def results(folder):
    return {file.name.removeprefix("result"): json.loads(file.read_text()) for file in folder.glob("result*")}


@scenarios_of(JOB)
def test_machines_with_three_shards_two_copies_and_one_shard(scenario, request, preloaded):
    def start(arguments, folder):
        launch(["-n", "3"], [*preloaded, *arguments], "fsdp3,ddp2,fsdp1")

    assert_passes(request, JOB, start, 6)


def test_a_job_resumes_from_a_periodic_checkpoint_and_a_sharded_machine_joins(tmp_path, preloaded):
    """Rank 0 has two shards in both runs. The other two ranks change their kinds."""
    first, second = tmp_path / "first/out", tmp_path / "second/out"
    first.mkdir(parents=True)
    second.mkdir(parents=True)
    options = ["--max-workers", "4", "--checkpoint-dir", str(tmp_path / "checkpoints"), "--checkpoint-every", "2"]
    options += ["--host", "127.0.0.1"]
    launch(["-n", "3", *options], [*preloaded, ELASTIC, first, 12], "fsdp2,fsdp2,fsdp3")

    variables = os.environ | VARIABLES | {"MACHINES": "fsdp2,plain1,fsdp2", "JOINER": "2", "KVSTORE_TIMINGS": TIMINGS}
    program, log = [*preloaded, str(ELASTIC), str(second), "20"], tmp_path / "launch.log"
    with log.open("w") as output:
        command = [*GRADKV, "launch", "-n", "2", *options, "--", *program]
        job = subprocess.Popen(command, env=variables, stdout=output, stderr=subprocess.STDOUT)
    try:
        deadline = time.monotonic() + 300
        while not (second / "training").exists():
            assert job.poll() is None and time.monotonic() < deadline, log.read_text()
            time.sleep(0.05)
        command = [*GRADKV, "join", re.search(r"gradkv join (\S+) --", log.read_text())[1], "--", *program]
        options = {"capture_output": True, "text": True, "timeout": 300, "cwd": second}
        joined = subprocess.run(command, env=variables | {"MACHINE": "2"}, check=False, **options)
        assert (joined.returncode, job.wait(300)) == (0, 0), joined.stdout + joined.stderr + log.read_text()
    finally:
        job.terminate()
        job.wait()

    before, after = results(first), results(second)
    assert sorted(after) == ["0.0", "0.1", "1.0", "2.0", "2.1"]
    for process in ("0.0", "0.1"):
        assert after[process]["began"] == 8 and after[process]["messages"] == []
        assert after[process]["moments"]["8"] == before[process]["moments"]["8"] != before[process]["moments"]["9"]
    for process in ("0.0", "0.1", "1.0"):
        assert after[process]["teachers"]["8"] == before[process]["teachers"]["8"] != before[process]["teachers"]["7"]
    assert any(after["2.1"]["teachers"][step] == after["0.0"]["teachers"][step] for step in ("16", "20"))
    assert after["1.0"]["moments"]["8"] == []
    assert any("the state of Adam is not loaded" in message for message in after["1.0"]["messages"])
    assert all(result["weights"] == after["0.0"]["weights"] and result["schedule"] == 20 for result in after.values())
