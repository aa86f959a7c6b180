"""Each cell of the table in docs/reference/combinations.md is true. cells.py says what checks which."""

import re
import subprocess
from collections import defaultdict
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.combinations.cells import CITED, COMPRESSED, JOBS

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs/reference/combinations.md"
COLUMNS = {"DDP hook": ["hook"], "compression": COMPRESSED, "DistributedOptimizer": ["optimizer"]}
"""The loops of machine.py that a column stands for, where its title is not a loop's name."""

needs_frameworks = pytest.mark.skipif(
    not (find_spec("peft") and find_spec("lightning")), reason="pip install '.[huggingface,lightning]' in a clone"
)


def documented(page):
    """Return the verdict of the first table for each row and loop. "works; Lightning: refused" has an exception."""
    table = re.search(r"(^\|.*\n)+", page, re.MULTILINE)[0]
    plain = re.sub(r"\[(.*?)\]\(.*?\)", r"\1", table).replace("`", "")
    (_, *titles), _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in plain.splitlines())
    verdicts = {}
    for row, *cells in rows:
        for title, cell in zip(titles, cells, strict=True):
            common, *exceptions = cell.split("; ")
            by_loop = dict.fromkeys(COLUMNS.get(title, [title]), common)
            for exception in exceptions:
                framework, verdict = exception.split(": ")
                by_loop[f"compressed {framework}"] = verdict
            verdicts |= {(row, loop): text.split()[0] for loop, text in by_loop.items() if text != "\N{EN DASH}"}
    return verdicts


def test_each_cell_has_checks_with_its_verdict():
    checked = defaultdict(set, {cell: {"works"} for cell in CITED})
    for job in JOBS.values():
        for run in job.all_runs:
            for row in run.rows:
                checked[row, run.loop].add(run.verdict)
    assert {cell: {verdict} for cell, verdict in documented(PAGE.read_text()).items()} == checked


def test_each_refusal_has_a_note():
    page = PAGE.read_text()
    assert not re.search(r"[|:] refused(?! \(\d)", page)
    cited = {number for numbers in re.findall(r"\(([\d, ]+)\)", page) for number in numbers.split(", ")}
    assert cited == set(re.findall(r"^(\d+)\. ", page, re.MULTILINE))


@needs_frameworks
@pytest.mark.slow
@pytest.mark.parametrize("name", JOBS)
def test_job(name, preloaded, tmp_path):
    JOBS[name].check(preloaded, tmp_path)


@needs_frameworks
@pytest.mark.slow
def test_the_cited_tests_exist_and_are_not_skipped(preloaded):
    """`--setup-plan` evaluates the marks, but runs no fixture and no test."""
    tests = sorted(set(CITED.values()))
    command = [*preloaded, "-m", "pytest", "--setup-plan", "-p", "no:cacheprovider", "-Wignore", *tests]
    planned = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    output = planned.stdout + planned.stderr
    assert planned.returncode == 0 and not re.search(r"\d+ (skipped|xfailed|deselected)", output), output
    assert [test for test in tests if f"{test} (fixtures used" not in output] == []
