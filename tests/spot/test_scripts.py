"""The frameworks' training scripts stay as users would write them."""

import re
from pathlib import Path

import pytest

from scripts.tools.spot import plan


@pytest.mark.parametrize("loop", [loop for loop in plan.LOOPS if loop != "bare"])
def test_a_script_adds_three_lines_and_uses_public_names(loop):
    text = (Path(plan.__file__).parent / "loops" / f"{loop}.py").read_text()
    lines = text.splitlines()
    added = [line for line in lines if line.endswith("# added")]
    assert len(added) <= 3
    assert [line for line in lines if re.search(r"kvstore|\blocal\b|\bcallback\b", line)] == added
    assert not re.findall(r"\._[a-z]\w*", text)
