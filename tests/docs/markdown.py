"""Finds the code on a Markdown page."""

from __future__ import annotations

import re
import textwrap

BLOCK = re.compile(r"^( *)```(.*)\n((?:.*\n)*?)\1```$|^\n((?:    .*\n|\n)+)", re.MULTILINE)


def python_blocks(text: str) -> list[str]:
    """The blocks that are fenced as Python, and the indented ones, which name no language; in the page's order."""
    blocks = (fenced if language == "python" else indented for _, language, fenced, indented in BLOCK.findall(text))
    return [textwrap.dedent(block).strip("\n") + "\n" for block in blocks if block.strip()]
