"""Runs the jobs of this folder, and variants of the programs on the pages about the Trainer and accelerate."""

import os
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.bindings.frameworks.scenarios import assert_passes, scenarios_of
from tests.docs.markdown import python_blocks
from tests.launched import ROOT, TIMINGS, run, run_program, run_ranks

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not find_spec("peft"), reason="pip install '.[huggingface]' in a clone"),
]

TRAINER, ACCELERATE, SHARED_DATA, LAUNCH = (
    Path(__file__).with_name(f"{name}_job.py") for name in ("trainer", "accelerate", "shared_data", "launch")
)
FINGERPRINT = """
import hashlib
print(f"\\nweights {hashlib.sha1(b''.join(p.detach().numpy().tobytes() for p in model.parameters())).hexdigest()}")
"""


def programs(page):
    blocks = python_blocks((ROOT / "docs" / "how_to" / f"{page}.md").read_text())
    return [block for block in blocks if block.startswith("# ")]


@scenarios_of(TRAINER)
def test_trainer(scenario, request, preloaded):
    assert_passes(request, TRAINER, lambda arguments, folder: run_ranks([*preloaded, *arguments], folder, timeout=600))


@scenarios_of(ACCELERATE)
def test_accelerate(scenario, request, preloaded):
    assert_passes(request, ACCELERATE, lambda arguments, folder: run_ranks([*preloaded, *arguments], folder))


@scenarios_of(SHARED_DATA)
def test_shared_data(scenario, request, preloaded, monkeypatch):
    monkeypatch.setenv("KVSTORE_TIMINGS", '{"step": [1, 2]}')
    assert_passes(request, SHARED_DATA, lambda arguments, folder: run_ranks([*preloaded, *arguments], folder))


@scenarios_of(LAUNCH)
def test_one_trainer_per_worker(scenario, request, preloaded):
    launch = ["-m", "kvstore.server", "launch", "-n", "2", "--", *preloaded]
    assert_passes(request, LAUNCH, lambda arguments, folder: run(*launch, *arguments))


@pytest.mark.parametrize(("page", "lines"), [("huggingface", [2, 2]), ("accelerate", [3, 4])])
def test_the_guides_mark_the_added_lines(page, lines):
    assert [code.count("  # added") for code in programs(page)] == lines


@pytest.mark.parametrize(
    "timings",
    [
        pytest.param(TIMINGS, id="modelled", marks=pytest.mark.gate),
        pytest.param({}, id="measured", marks=pytest.mark.real_clock),
    ],
)
def test_a_script_without_gradkv_trains_one_model(timings, tmp_path):
    """A preloaded Python would miss the launcher's `sitecustomize`."""
    (tmp_path / "train.py").write_text(re.sub(r".*# added\n", "", programs("huggingface")[1]) + FINGERPRINT)
    line = "gradkv launch --local-steps -n 2 -- python train.py"
    output = run_program(line, tmp_path / "train.py", [sys.executable], folder=tmp_path, **timings)
    one, other = re.findall(r"weights (\w{40})", output)
    losses = re.findall(r"final loss (\d+\.\d{3})", output)
    assert one == other and len(losses) == 2 and all(float(loss) < 2 for loss in losses), output


@pytest.mark.parametrize("page", ["huggingface", "accelerate"])
def test_pages_without_a_process_group(page, preloaded, tmp_path):
    """One process trains alone and says so. One of several that do not know each other is refused."""
    program = tmp_path / "train.py"

    def start(code, **variables):
        program.write_text(code)
        options = {"cwd": tmp_path, "env": os.environ | variables, "capture_output": True, "text": True, "timeout": 100}
        return subprocess.run([*preloaded, program], check=False, **options)

    alone = start("\n".join(programs(page)))
    assert alone.returncode == 0 and alone.stderr.count("training runs in a single process") == 2, alone.stderr
    assert "the processes have no process group" in start(programs(page)[0], DMLC_NUM_WORKER="2").stderr
