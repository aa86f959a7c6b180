"""Rewrites the manual's tables of settings from `kvstore.Config` and from the `Settings` of local steps.

python scripts/tools/settings_table.py
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from inspect import cleandoc
from pathlib import Path
from textwrap import dedent

from kvstore.config import ENVIRONMENT, Config
from kvstore.local_steps.settings import DECLARATIONS, Interface

DOCS = Path(__file__).resolve().parents[2] / "docs"
INTERFACES = {
    Interface.ARRAYS: "arrays",
    Interface.TORCH: "PyTorch",
    Interface.TRAINER: "Trainer",
    Interface.LIGHTNING: "Lightning",
    Interface.LAUNCH: "launch",
}


def job_settings() -> list[str]:
    defaults = dict(zip(Config.__struct_fields__, Config.__struct_defaults__, strict=True))
    attributes = dedent(cleandoc(Config.__doc__ or "").partition("Args:\n")[2].partition("\n\n")[0])
    rows = []
    for names, meaning in re.findall(r"^(\w+(?:, \w+)*): (.*(?:\n .*)*)", attributes, re.MULTILINE):
        fields = names.split(", ")
        variables = ", ".join(f"`{ENVIRONMENT[field]}`" for field in fields)
        keywords = ", ".join(f"`{field}`" for field in fields)
        shown = ["none" if defaults[field] in ("", None) else f"`{defaults[field]}`" for field in fields]
        values = "" if set(shown) == {"none"} else ", ".join(shown)
        rows.append(f"| {variables} | {keywords} | {values} | {' '.join(meaning.split())} |\n")
    return rows


def local_steps_settings() -> list[str]:
    rows = []
    for name, declared in DECLARATIONS.items():
        default = dict(declared.default) if isinstance(declared.default, Mapping) else declared.default
        shown = repr(default).replace("'", '"')
        takers = ", ".join(word for interface, word in INTERFACES.items() if interface in declared.interfaces)
        if declared.interfaces is Interface.ALL:
            takers = "all"
        must_match = "yes" if declared.must_match else ""
        rows.append(f"| `{name}` | `{shown}` | {declared.meaning} | {takers} | {must_match} |\n")
    return rows


TABLES = {
    DOCS / "reference/variables.md": ("| variable | keyword | default | meaning |\n|---|---|---|---|\n", job_settings),
    DOCS / "how_to/local_steps.md": (
        "| setting | default | meaning | taken by | must match |\n|---|---|---|---|---|\n",
        local_steps_settings,
    ),
}


def updated(page: Path) -> str:
    header, rows = TABLES[page]
    before, found, rest = page.read_text().partition(header)
    if not found:
        raise SystemExit(f"{page} has no table that begins with\n{header}")
    return before + header + "".join(rows()) + re.sub(r"\A(\|.*\n)*", "", rest)


if __name__ == "__main__":
    for path in TABLES:
        path.write_text(updated(path))
