"""The programs for PyTorch on pages of docs/ run as their first lines say, and learn."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.docs.markdown import python_blocks
from tests.launched import ROOT, TIMINGS, run_program

PAGES = (
    "begin/start", "how_to/ddp_hook", "how_to/local_steps", "how_to/torch", "how_to/fsdp2", "how_to/sparse",
    "reference/store", "coming_from/mxnet",
)  # fmt: skip
TEXT = "\n".join((ROOT / "docs" / f"{page}.md").read_text() for page in PAGES)
PROGRAMS = [block for block in python_blocks(TEXT) if block.startswith("# ") and "import torch" in block]


@pytest.mark.slow
@pytest.mark.parametrize("number", range(10))
def test_program(number: int, tmp_path: Path, preloaded: list[str]) -> None:
    first, code = PROGRAMS[number].strip().split("\n", 1)
    path = tmp_path / "train.py"
    path.write_text(code)
    output = run_program(first.removeprefix("# "), path, preloaded, **TIMINGS)
    # Workers write to one stream: their lines may run into each other.
    last = [line for line in output.splitlines() if "epoch" not in line]
    losses = re.findall(r"loss (\d\.\d{4})", "\n".join(last))
    assert len(losses) == int(re.findall(r"(?:-n|--nproc-per-node) (\d)", first)[0]), output
    assert all(float(loss) < 0.1 for loss in losses)  # 10 at first


def test_all_programs_are_run() -> None:
    assert len(PROGRAMS) == 10
