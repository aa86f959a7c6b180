"""The program on the page for Lightning, with each callback, trains one model and sends far less than DDP would."""

import json
import re
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.docs.markdown import python_blocks
from tests.launched import ROOT, TIMINGS, run, run_program

pytestmark = [
    pytest.mark.slow,
    pytest.mark.gate,
    pytest.mark.skipif(not find_spec("lightning"), reason="pip install '.[lightning]' in a clone"),
]

PROGRAM, LOCAL_STEPS = python_blocks((ROOT / "docs/how_to/lightning.md").read_text())
HEAD = "import os; os.environ['KVSTORE_TRANSPORT'] = 'tcp'  # whose bytes the kernel counts\n"
FORKING = """
from lightning.pytorch.strategies.launchers import subprocess_script
command = subprocess_script._basic_subprocess_cmd
subprocess_script._basic_subprocess_cmd = lambda: {python} + command()[1:]
"""
"""Makes Lightning start the other rank with `preloaded` too."""
TAIL = """
import json, runpy
report = {
    "steps": trainer.global_step,
    "loss": model.training_step(data).item(),
    "weights": torch.nn.utils.parameters_to_vector(model.parameters()).tolist(),
    "traffic": runpy.run_path(WIRE)["tcp_bytes"](),
}
with open(f"rank{trainer.global_rank}.json", "w") as file:
    json.dump(report, file)
trainer.strategy.barrier()
"""


def write(code: str, folder: Path) -> Path:
    wire = str(ROOT / "tests/bindings/lightning/wire.py")
    (folder / "train.py").write_text(f"{HEAD}{code}WIRE = {wire!r}{TAIL}")
    return folder / "train.py"


def check(folder: Path) -> None:
    first, second = (json.loads((folder / f"rank{rank}.json").read_text()) for rank in range(2))
    assert first["weights"] == second["weights"]
    assert first["steps"] == 25 and first["loss"] < 0.2  # 1 at first
    # DDP sends and receives a float32 gradient in every step. The traffic includes the initial broadcast.
    assert 0 < second["traffic"] < 2 * 4 * len(first["weights"]) * first["steps"] / 8
    logs = b"".join(path.read_bytes() for path in folder.glob("lightning_logs/*/*") if path.is_file())
    assert b"gradkv/compression_ratio" in logs


def test_compression_under_torchrun(tmp_path, preloaded):
    assert PROGRAM.count("# added") == 2
    run_program("torchrun --nproc-per-node 2 train.py", write(PROGRAM, tmp_path), preloaded, folder=tmp_path, **TIMINGS)
    check(tmp_path)


def test_local_steps_under_lightnings_launcher(tmp_path, preloaded):
    lines = iter(filter(None, LOCAL_STEPS.splitlines()))
    code = re.sub(r".*# added", lambda _: next(lines), PROGRAM)
    program = write(FORKING.format(python=preloaded) + code, tmp_path)
    assert PROGRAM.startswith("# python train.py") and not list(lines)
    run(*preloaded[1:], str(program), folder=tmp_path, **TIMINGS)
    check(tmp_path)
