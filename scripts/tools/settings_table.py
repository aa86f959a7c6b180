"""Rewrites the table in docs/reference/variables.md from the docstring and the defaults of `kvstore.Config`.

python scripts/tools/settings_table.py
"""

from __future__ import annotations

import re
from inspect import cleandoc
from pathlib import Path

from kvstore.config import ENVIRONMENT, KEYWORDS, Config

PAGE = Path(__file__).resolve().parents[2] / "docs/reference/variables.md"
HEADER = "| variable | keyword | default | meaning |\n|---|---|---|---|\n"


def table() -> str:
    defaults = dict(zip(Config.__struct_fields__, Config.__struct_defaults__, strict=True))
    keyword_of = {field: keyword for keyword, field in KEYWORDS.items()}
    attributes = cleandoc(Config.__doc__ or "").partition("\n\n")[2]
    rows = []
    for names, meaning in re.findall(r"^(\w+(?:, \w+)*): (.*(?:\n .*)*)", attributes, re.MULTILINE):
        fields = names.split(", ")
        variables = ", ".join(f"`{ENVIRONMENT[field]}`" for field in fields)
        keywords = ", ".join(f"`{keyword_of.get(field, field)}`" for field in fields)
        shown = ["none" if defaults[field] in ("", None) else f"`{defaults[field]}`" for field in fields]
        values = "" if set(shown) == {"none"} else ", ".join(shown)
        rows.append(f"| {variables} | {keywords} | {values} | {' '.join(meaning.split())} |\n")
    return HEADER + "".join(rows)


def updated(page: str) -> str:
    before, header, rest = page.partition(HEADER)
    if not header:
        raise SystemExit(f"{PAGE} has no table that begins with\n{HEADER}")
    return before + table() + re.sub(r"\A(\|.*\n)*", "", rest)


if __name__ == "__main__":
    PAGE.write_text(updated(PAGE.read_text()))
