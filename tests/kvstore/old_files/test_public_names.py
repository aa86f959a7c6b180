"""No public name disappears, and no call of it stops being valid.

To rename one, add the new name and keep the old one. `python scripts/tools/public_names.py` records the new name.
"""

from __future__ import annotations

import importlib
import importlib.util
import re
import subprocess
import sys
from functools import reduce
from itertools import takewhile
from unittest.mock import Mock

import click
import pytest

from scripts.tools import public_names
from scripts.tools.public_names import other_lines, page_lines, parameters_of, read_permanent, record

LINES = public_names.PERMANENT.read_text().splitlines()[1:]
PYTHON = [line for line in LINES if line.startswith("python ")]
NEED_TORCH = ("python kvstore.bindings.torch", "python kvstore.bindings.huggingface", "python kvstore.bindings.accel")
EXTRAS = ("jax", "lightning")
NEED_EXTRAS = (*NEED_TORCH, *(f"python kvstore.bindings.{name}" for name in EXTRAS))


def accepts(now, then):
    """Is every call that suits the parameters `then` valid for the parameters `now`?"""

    def positional(words):
        return [word.rstrip("=") for word in takewhile(lambda word: word[0] != "*", words)]

    in_place = positional(now)[: len(positional(then))] == positional(then)
    kept = all(word in now or f"{word}=" in now or (word[0] != "*" and "**" in now) for word in then if word != "*")
    return in_place and kept and all(word in then for word in now if word.isidentifier())


def broken(line):
    module, path, words = re.fullmatch(r"python (.+):([\w.]+)(?:\((.*)\))?", line).groups()
    try:
        thing = reduce(getattr, path.split("."), importlib.import_module(module))
    except (ImportError, AttributeError):
        return True
    return words is not None and not accepts(parameters_of(thing), words.split(", ") if words else [])


def import_with_stand_ins(monkeypatch, binding, framework):
    """Import a binding for one test without its framework, whose import would take seconds."""
    bases = {
        name: type(name, (), {"has_replica_groups": 0}) for name in ("Backend", "BackendConfig", "TrainerCallback")
    }
    spec = importlib.util.find_spec(f"kvstore.bindings.{binding}")
    for name in re.findall(rf"(?:from|import) ({framework}[\w.]*)", spec.loader.get_source(spec.name)):
        monkeypatch.setitem(sys.modules, name, Mock(**bases))
    monkeypatch.setitem(sys.modules, spec.name, importlib.util.module_from_spec(spec))
    spec.loader.exec_module(sys.modules[spec.name])


def test_python_names_and_signatures(monkeypatch):
    import_with_stand_ins(monkeypatch, "ray", "ray")
    assert [line for line in PYTHON if not line.startswith(NEED_EXTRAS) and broken(line)] == []


@pytest.mark.slow
def test_names_and_signatures_of_the_torch_bindings(monkeypatch):
    pytest.importorskip("torch")
    import_with_stand_ins(monkeypatch, "huggingface", "transformers")
    assert [line for line in PYTHON if line.startswith(NEED_TORCH) and broken(line)] == []


@pytest.mark.slow
@pytest.mark.parametrize("name", EXTRAS)
def test_names_and_signatures_of_optional_bindings(name, request, tmp_path):
    if importlib.util.find_spec(name) is None:
        pytest.skip(f"{name} is not installed")
    lines = [line for line in PYTHON if line.startswith(f"python kvstore.bindings.{name}:")]
    assert lines
    if name == "lightning":  # it takes seconds to import, which `preloaded` does anyway
        program = tmp_path / "program.py"
        program.write_text(
            f"import lightning, runpy, sys; sys.path.insert(0, {str(request.config.rootpath)!r})\n"
            f"print(list(filter(runpy.run_path({__file__!r})['broken'], sys.argv[1:])))"
        )
        command = [*request.getfixturevalue("preloaded"), program, *lines]
        assert subprocess.check_output(command, text=True, timeout=100) == "[]\n"
    else:
        assert [line for line in lines if broken(line)] == []


@pytest.mark.slow
@pytest.mark.skipif(
    not all(map(importlib.util.find_spec, ("transformers", "ray", *EXTRAS))), reason="it needs all frameworks"
)
def test_the_record_is_current(request):
    program = "from scripts.tools.public_names import current_lines; print(*current_lines(), sep='\\n')"
    lines = subprocess.check_output(
        [sys.executable, "-c", program], cwd=request.config.rootpath, text=True, timeout=400
    )
    assert "command launch --local-steps" in lines
    assert {*lines.splitlines()} - {*LINES} == set(), "run python scripts/tools/public_names.py"


def test_no_name_has_left_the_record():
    assert public_names.PERMANENT.read_text() == public_names.with_checksum(LINES)


@pytest.fixture
def records(monkeypatch, tmp_path):
    """A record that has only `store old`."""
    monkeypatch.setattr(public_names, "PERMANENT", tmp_path / "names")
    public_names.PERMANENT.write_text(public_names.with_checksum(["store old"]))


@pytest.mark.usefixtures("records")
def test_a_name_is_permanent_as_soon_as_it_is_recorded():
    record({"store old", "store a"})
    record({"store b"})
    assert read_permanent() == {"store old", "store a", "store b"}


@pytest.mark.usefixtures("records")
def test_the_script_refuses_a_record_that_has_lost_a_permanent_name():
    public_names.PERMANENT.write_text(public_names.PERMANENT.read_text().replace("store old\n", ""))
    with pytest.raises(click.ClickException, match="was edited, but its names are permanent"):
        record({"store old"})


@pytest.mark.parametrize(
    ("page", "names"),
    [
        (".. currentmodule:: kvstore\n.. autofunction:: create", ["kvstore:create"]),
        (".. autoclass:: kvstore.Handle\n   :members: wait", ["kvstore:Handle", "kvstore:Handle.wait"]),
        (".. automodule:: kvstore.errors\n   :members: is_aborted", ["kvstore.errors:is_aborted"]),
        ("from gradkv import create as make, JoinError  # added", ["kvstore:JoinError", "kvstore:create"]),
        ("from kvstore import (\n    create,\n    JoinError,\n)", ["kvstore:JoinError", "kvstore:create"]),
        ("Pass a `kvstore.checkpoint.layouts.OuterFile`.", ["kvstore.checkpoint.layouts:OuterFile"]),
        (
            "A [`Group`](../kvstore/group/group.py) can transfer, and has `find_hosts(name)`.",
            ["kvstore.group.group:Group", "kvstore.group.group:Group.find_hosts"],
        ),
        ("`kvstore.h`, `kvstore.joined`, `local.kvstore.rank`, `kvstore.errors` and [`demo`](../scripts/demo.py)", []),
    ],
)
def test_the_names_that_a_page_documents_are_found(page, names):
    assert sorted({line.split()[1].partition("(")[0] for line in page_lines(page)}) == names


def test_commands_flags_parameters_and_variables():
    assert sorted({*LINES} - {*PYTHON} - {*other_lines()}) == []


@pytest.mark.parametrize(
    ("now", "valid"),
    [
        ("a b= * c=", True), ("a= b= d= c=", True), ("a b= **", True),
        ("a * b= c=", False), ("b= a= * c=", False), ("a b * c=", False), ("a b=", False), ("a b= * c= d", False),
    ],
)  # fmt: skip
def test_changes_of_a_signature_are_judged(now, valid):
    assert accepts(now.split(), ["a", "b=", "*", "c="]) == valid


def test_a_missing_name_is_noticed():
    assert all(
        map(broken, ["python kvstore:KVStore.gone", "python kvstore.gone:create", "python kvstore:create(gone)"])
    )
