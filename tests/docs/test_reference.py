"""The tables of docs/reference agree with the package."""

import re
import tomllib
from pathlib import Path

import pytest

from kvstore.config import ENVIRONMENT
from scripts.tools import settings_table

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.parametrize("page", settings_table.TABLES, ids=lambda page: page.name)
def test_the_table_of_settings_is_current(page):
    assert page.read_text() == settings_table.updated(page), "run python scripts/tools/settings_table.py"


def test_each_variable_is_documented():
    page = (ROOT / "docs/reference/variables.md").read_text()
    assert [variable for variable in ENVIRONMENT.values() if f"`{variable}`" not in page] == []


def test_the_declared_minimums_are_the_oldest_tested_versions():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    frameworks = ("torch", "huggingface", "lightning", "trl")
    declared = dict(line.split(">=") for extra in frameworks for line in extras[extra])
    tested = re.findall(r"^\| (\w+) \| ([\d.]+) \|", (ROOT / "docs/reference/versions.md").read_text(), re.MULTILINE)
    assert declared == dict(tested)
