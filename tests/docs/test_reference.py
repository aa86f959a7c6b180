"""The manual's tables of settings and versions agree with the package."""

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


def test_installing_gradkv_replaces_no_framework_that_it_accepts():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    declared = [line.split(">=") for extra in ("huggingface", "trl") for line in extras[extra]]
    assert not dict(declared).keys() & {line.split(">=")[0] for line in project["dependencies"]}
    assert "environment with `pip install .`" in (ROOT / "docs/how_to/tools.md").read_text()
    for binding, package in (("huggingface", "transformers"), ("accelerate", "accelerate")):
        source = (ROOT / "bindings" / binding / "shared_data.py").read_text()
        [accepted] = re.findall(rf'require_version\("{package}", "([\d.]+)"', source)
        assert {version.removesuffix(".0") for name, version in declared if name == package} == {accepted}
