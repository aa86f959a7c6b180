"""Every program in README.md runs by the command in its first line."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest

from kvstore.server.measure.plan import RULE
from tests.docs.markdown import python_blocks
from tests.launched import TIMINGS, run_program

pytestmark = pytest.mark.fresh_processes

README = Path(__file__).resolve().parents[2] / "README.md"
PROGRAM = re.compile(r"# (?:train\.py +)?(.+ train\.py)\n((?s:.*))")
PROGRAMS = [found.groups() for found in map(PROGRAM.match, python_blocks(README.read_text())) if found]


@pytest.mark.slow
@pytest.mark.parametrize(("command", "text"), PROGRAMS, ids=[command for command, _ in PROGRAMS])
def test_program(command: str, text: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    python = request.getfixturevalue("preloaded") if "import torch" in text else [sys.executable]
    program = tmp_path / "train.py"
    program.write_text(text)
    run_program(command, program, python, kernels="auto", **TIMINGS)


def test_programs_are_found() -> None:
    assert len(PROGRAMS) == len(re.findall(r"^ *# .*train\.py$", README.read_text(), re.MULTILINE)) > 0


@pytest.mark.parametrize("page", ["README.md", "docs/index.md", "docs/begin/start.md"])
def test_the_first_pages_and_plan_give_the_same_rule(page: str) -> None:
    rows = (README.parent / page).read_text().partition("| if | use |")[2].partition("\n\n")[0].splitlines()[2:]
    for row, (method, condition) in zip(rows, re.findall(r"(?:Use|Keep) (.+?) if (.+?)\.", RULE), strict=True):
        assert re.match(rf"\| {condition} \| \W*{method}", row)
    assert "gradkv launch --local-steps" in rows[0]


def test_the_quick_start_fine_tunes_as_the_readme_does() -> None:
    launch, join = re.findall(r"^gradkv .* trl sft .*\n", README.read_text(), re.MULTILINE)
    assert launch + join in (README.parent / "docs/begin/start.md").read_text()
