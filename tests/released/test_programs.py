"""Each program of a released guide, and each shape of script that once broke, has its recorded counts and results."""

import json
import os
import re
import sys
from importlib.util import find_spec

import pytest

from tests.released.guides import PROGRAMS
from tests.released.record import RECORD
from tests.released.running import ADAPTIVE, differences, run_frozen, script_of

pytestmark = pytest.mark.slow

MARKS = {
    **dict.fromkeys(("huggingface", "accelerate", "lightning", "jax"), pytest.mark.gate),
    "readme": pytest.mark.fresh_processes,
}
"""The mark of a page's programs. README's run as they do for a new user, with the default kernels too."""
FRAMEWORKS = re.compile(r"^(?:from|import) (torch|transformers|accelerate|lightning|jax|optax)\b", re.MULTILINE)
NAMES = sorted(path.parent.name for path in PROGRAMS.glob("*/train.py"))


def write_records(path, records):
    rows = (f"  {json.dumps(version)}: {json.dumps(results)}" for version, results in records.items())
    path.write_text("{\n" + ",\n".join(rows) + "\n}\n")


@pytest.mark.parametrize("name", [pytest.param(name, marks=MARKS.get(name.rpartition("_")[0], ())) for name in NAMES])
def test_program(name, tmp_path, request):
    code, path = script_of(PROGRAMS / name), PROGRAMS / name / "results.json"
    for package in (packages := FRAMEWORKS.findall(code)):
        if not find_spec(package):
            pytest.skip(f"{package} is not installed")
    python = request.getfixturevalue("preloaded") if "torch" in packages else [sys.executable]
    kernels = "auto" if name.startswith("readme") else "numba"
    version, results, output = run_frozen(PROGRAMS / name, python, tmp_path, kernels)

    records = json.loads(path.read_text()) if path.exists() else {}
    for release, recorded in records.items():
        assert [*differences(results, recorded, bool(ADAPTIVE.search(code)))] == [], f"against {release}:\n{output}"
    if RECORD in os.environ:
        records.setdefault(version, results)
        write_records(path, records)
    assert records, "run python -m tests.released.record"
    assert "single process" not in output
    if name.startswith("elastic"):
        assert "gradkv join" in output and "samples trained" in output and "gradkv/sent_bytes" not in output
