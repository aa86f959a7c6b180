"""The API reference describes every parameter, shows an example of every class, and its examples run.

An example is the indented program under `Example:` in a docstring. If it needs a job, its first line is a comment with
the command, such as `# gradkv launch -n 2 -- python example.py` or `# torchrun --nproc-per-node 2 example.py`.
"""

from __future__ import annotations

import ast
import inspect
import os
import pkgutil
import re
import runpy
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvstore.compression import registry
from kvstore.optimizer import spec
from tests.launched import ROOT, run, run_program

COMMAND = re.compile(r"# ((?:gradkv|torchrun) .*) example\.py\n")
FRAMEWORK = re.compile(r"^(import|from) (torch|jax|ray|transformers|accelerate|lightning|kvstore\.bindings)\b", re.M)
DIRECTIVE = re.compile(r"^\.\. (currentmodule|auto\w+):: ([\w.]+).*((?:\n +:.*)*)", re.MULTILINE)
NOT_CALLED_BY_USERS = (
    "BaseStore", "Checkpoints", "CompressionType", "GossipStore", "Group", "Handle", "KVStoreBackend", "Scaling",
    "SharedLoader",
)  # fmt: skip
"""Only this package and Ray make these, so their constructors are not public. An enum's varies with Python."""
PLUMBING = "for the framework bindings"
"""A member whose docstring says so is not public."""


def section(docstring: str, title: str) -> str:
    """Return the dedented text under a heading such as `Args:`, or "" if the docstring has no such heading."""
    found = re.search(rf"^{title}:\n((?: .*\n|\n)+)", docstring + "\n", re.MULTILINE)
    return textwrap.dedent(found[1]).strip("\n") + "\n" if found else ""


def reference_parts() -> Iterator[Any]:
    """Yield the autodoc directives of each section of the reference."""
    for page, marks in (("kvstore", ()), ("bindings", pytest.mark.slow)):
        for text in (ROOT / f"docs/reference/{page}.md").read_text().split("\n## "):
            if ".. auto" in text:
                yield pytest.param(text, id=re.sub(r"\W+", "_", text.partition("\n")[0]).strip("_"), marks=marks)


def exported(module_name: str) -> list[str]:
    """Return a module's `__all__`, or else the public names that it defines."""
    module = pkgutil.resolve_name(module_name)
    defined = [name for name, value in vars(module).items() if getattr(value, "__module__", "") == module_name]
    return getattr(module, "__all__", [name for name in defined if not name.startswith("_")])


def autodoc_names(text: str) -> Iterator[tuple[str, bool]]:
    """Yield the path of each object that a page's directives show, and whether they show all its members."""
    current = ""
    for kind, target, rest in DIRECTIVE.findall(text):
        options = {name: re.findall(r"\w+", value) for name, value in re.findall(r":([\w-]+):(.*)", rest)}
        if kind == "currentmodule":
            current = target
        elif kind == "automodule":
            names = {*(options.get("members") or exported(target))} - {*options.get("exclude-members", ())}
            paths = (f"{target}:{name}" for name in names)
            yield from ((path, True) for path in paths if callable(pkgutil.resolve_name(path)))  # no type variables
        else:
            module, _, name = target.rpartition(".")
            yield f"{module or current}:{name}", options.get("members") == []


def shown_callables(text: str) -> Iterator[tuple[str, Any]]:
    """Yield the path and the object of each function, class and documented method that the directives show."""
    listed = re.findall(r"\w+", " ".join(re.findall(r":members:(.*)", text)))
    for path, shows_all_members in autodoc_names(text):
        thing = pkgutil.resolve_name(path)
        yield path, thing

        owners = [base for base in getattr(thing, "__mro__", ()) if base.__module__.startswith("kvstore")]
        for name in {name for owner in owners for name in vars(owner) if not name.startswith("_")}:
            member = getattr(thing, name)
            is_documented = inspect.isroutine(member) and member.__doc__ and PLUMBING not in member.__doc__
            if is_documented and (shows_all_members or name in listed):
                yield f"{path}.{name}", member


def undescribed_parameters(path: str, thing: Any) -> list[str]:
    inherits_constructor = inspect.isclass(thing) and issubclass(thing, Exception) and "__init__" not in vars(thing)
    if path.endswith(NOT_CALLED_BY_USERS) or inherits_constructor:
        return []

    docstring = inspect.getdoc(thing) or ""
    entries = "".join(section(docstring, title) for title in ("Args", "Keyword Args", "Attributes"))
    described = re.findall(r"\w+", " ".join(re.findall(r"^([\w*\\, ]+?)(?: \(.*?\))?:", entries, re.MULTILINE)))
    return [name for name in inspect.signature(thing).parameters if name not in ("self", *described)]


@pytest.mark.parametrize("text", list(reference_parts()))
def test_every_parameter_is_described(text: str) -> None:
    missing = {path: undescribed_parameters(path, thing) for path, thing in shown_callables(text)}
    assert {path: names for path, names in missing.items() if names} == {}


@pytest.mark.parametrize("text", list(reference_parts()))
def test_every_class_has_an_example(text: str) -> None:
    classes = {path: thing for path, thing in shown_callables(text) if inspect.isclass(thing)}
    assert [path for path, thing in classes.items() if not section(inspect.cleandoc(thing.__doc__), "Example")] == []


def docstrings(node: ast.AST, path: str) -> Iterator[tuple[str, str]]:
    """Yield the dotted path and the docstring of a module, class or function, and of the definitions within it."""
    yield path, ast.get_docstring(node) or ""
    for child in node.body:
        if isinstance(child, ast.ClassDef | ast.FunctionDef):
            yield from docstrings(child, f"{path}.{child.name}")


def examples() -> Iterator[Any]:
    """Yield every example in the package. The files are parsed and not imported, since frameworks load slowly."""
    for folder in ("kvstore", "compression", "server", "bindings"):
        for file in sorted((ROOT / folder).rglob("*.py")):
            if "Example:\n" not in (source := file.read_text()):
                continue

            module = ".".join(file.relative_to(ROOT).with_suffix("").parts)
            for path, docstring in docstrings(ast.parse(source), module):
                if code := section(docstring, "Example"):
                    is_slow = COMMAND.match(code) or FRAMEWORK.search(code)
                    yield pytest.param(code, id=path, marks=pytest.mark.slow if is_slow else ())


@pytest.mark.parametrize("code", list(examples()))
def test_the_example_runs(
    code: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    program = tmp_path / "example.py"
    program.write_text(code)
    python = request.getfixturevalue("preloaded") if FRAMEWORK.search(code) else [sys.executable]
    options = {"folder": tmp_path, "KVSTORE_STATE_DIR": os.environ["KVSTORE_STATE_DIR"]}

    if command := COMMAND.match(code):
        run_program(f"{command[1]} train.py", program, python, **options)
    elif FRAMEWORK.search(code):
        run(*python[1:], str(program), **options)
    else:
        # An example may register a codec or an optimizer, which other tests must not see.
        monkeypatch.setattr(registry, "_CODECS", dict(registry._CODECS))
        monkeypatch.setattr(spec, "OPTIMIZERS", dict(spec.OPTIMIZERS))
        monkeypatch.chdir(tmp_path)
        runpy.run_path(str(program), run_name="__main__")
