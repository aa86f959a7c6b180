"""The quick start agrees with README.md, and with `gradkv plan`."""

from __future__ import annotations

import re
from pathlib import Path

from kvstore.server.measure.plan import RULE

README = Path(__file__).resolve().parents[2] / "README.md"
QUICK_START = README.parent / "docs/begin/start.md"


def test_the_quick_start_and_plan_give_the_same_rule() -> None:
    rows = QUICK_START.read_text().partition("| if | use |")[2].partition("\n\n")[0].splitlines()[2:]
    for row, (method, condition) in zip(rows, re.findall(r"(?:Use|Keep) (.+?) if (.+?)\.", RULE), strict=True):
        assert re.match(rf"\| {condition} \| \W*{method}", row)
    assert "gradkv launch --local-steps" in rows[0]


def test_the_quick_start_fine_tunes_as_the_readme_does() -> None:
    launch, join = re.findall(r"^gradkv .* trl sft .*\n", README.read_text(), re.MULTILINE)
    assert launch + join in QUICK_START.read_text()
