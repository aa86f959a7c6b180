"""Every program in README.md runs by the command in its first line."""

from __future__ import annotations

import re
import sys
import textwrap
from pathlib import Path

import pytest

from tests.scripts.test_examples import run_program

README = Path(__file__).resolve().parents[2] / "README.md"
PROGRAMS = re.findall(r"^    # train\.py +(.+)\n((?:    .*\n|\n)+)", README.read_text(), re.MULTILINE)


@pytest.mark.parametrize(("command", "text"), PROGRAMS, ids=[command for command, _ in PROGRAMS])
def test_program(command: str, text: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    python = request.getfixturevalue("preloaded") if "import torch" in text else [sys.executable]
    program = tmp_path / "train.py"
    program.write_text(textwrap.dedent(text))
    run_program(command, program, python, kernels="auto")


def test_programs_are_found() -> None:
    assert len(PROGRAMS) == README.read_text().count("    # train.py") > 0
