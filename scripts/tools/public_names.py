"""Add the new public names to the record that `tests/kvstore/old_files/test_public_names.py` checks.

    python scripts/tools/public_names.py

Run it with the frameworks installed, and commit the result. A recorded name is permanent. A function or class gets a
line for each signature that it has had, in which `name=` is an optional parameter.

Public are the names of `MODULES`, and those that README.md and docs/ present: by an autodoc directive, an import
statement, a full path in backticks, or a link from the name to its source file.
"""

from __future__ import annotations

import hashlib
import importlib
import inspect
import pkgutil
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from inspect import Parameter
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import click
import msgspec

import kvstore
from kvstore.compression import registry
from kvstore.config import ENVIRONMENT
from kvstore.gossip.settings import GossipSettings
from kvstore.optimizer import spec
from kvstore.server.cli import cli

ROOT = Path(__file__).resolve().parents[2]
PERMANENT = ROOT / "tests" / "kvstore" / "old_files" / "public_names.txt"
MODULES = {
    "kvstore": (), "kvstore.optimizer": (), "kvstore.gossip.store": ("GossipStore",),
    "kvstore.compression.codec": ("Codec", "Context", "FusedFeedback", "Params", "Payload", "parameter_error"),
    "kvstore.compression.payloads": ("payload_bytes", "payload_error", "payload_integer", "payload_number"),
    "kvstore.compression.registry": ("register",),
    "kvstore.bindings.accelerate": (), "kvstore.bindings.lightning": (),
    **{f"kvstore.bindings.{name}": () for name in ("flat", "huggingface", "jax", "mxnet_like", "ray", "torch")},
}  # fmt: skip
"""The public names of each module. () stands for its `__all__`, or else all that it defines."""
CLASSES_OF_ATTRIBUTES = {"store.checkpoints": "Checkpoints"}
"""For a link whose text is an attribute, the class that it leads to."""
NOT_CALLED_BY_USERS = (
    "BaseStore", "Checkpoints", "CompressionType", "GossipStore", "Group", "Handle", "KVStoreBackend", "Scaling",
    "SharedLoader",
)  # fmt: skip
"""Only this package and Ray make these, so their constructors are not public. An enum's varies with Python."""
PLUMBING = "for the framework bindings"
"""A member whose docstring says so is not recorded. Lines of earlier releases stay. Give new ones private names."""
DIRECTIVE = re.compile(r"^\.\. (currentmodule|auto\w+):: ([\w.]+).*((?:\n +:.*)*)", re.MULTILINE)
IMPORT = re.compile(r"^[ >]*from (?:kvstore|gradkv)([\w.]*) import (\([^)]*|[^#\n]*)", re.MULTILINE)


def parameters_of(thing: Any) -> list[str] | None:
    """Return parameters such as ['key', 'out=', '*', 'loss=', '**'], or None if `thing` has no signature."""
    try:
        parameters = inspect.signature(thing).parameters.values()
    except (TypeError, ValueError):
        return None
    words: list[str] = []
    for one in parameters:
        if one.kind is Parameter.KEYWORD_ONLY and not {"*", "*args"} & {*words}:
            words.append("*")
        if one.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD):
            words.append("*args" if one.kind is Parameter.VAR_POSITIONAL else "**")
        elif one.name != "self":
            words.append(one.name if one.default is Parameter.empty else f"{one.name}=")
    return words


def python_lines(path: str, thing: Any) -> Iterator[str]:
    """Yield the line of an object, and those of the members that this package gives it."""
    words = None if path.endswith(NOT_CALLED_BY_USERS) else parameters_of(thing)
    yield f"python {path}" + ("" if words is None else f"({', '.join(words)})")
    owners: list[Any] = [thing] if isinstance(thing, SimpleNamespace) else []
    if inspect.isclass(thing):
        owners = [base for base in thing.__mro__ if base.__module__.startswith("kvstore")]
    for name in {name for owner in owners for name in vars(owner) if not name.startswith("_")}:
        member = getattr(thing, name)
        if PLUMBING in (inspect.getdoc(member) or ""):
            continue
        if not (inspect.isclass(thing) and inspect.isclass(member)):
            yield from python_lines(f"{path}.{name}", member)


def exported(name: str) -> list[str]:
    """Return a module's `__all__`, or else all that it defines."""
    module = importlib.import_module(name)
    defined = [
        key
        for key, value in vars(module).items()
        if not key.startswith("_") and (getattr(value, "__module__", "") == name or isinstance(value, SimpleNamespace))
    ]
    return getattr(module, "__all__", defined)


def module_lines(name: str) -> Iterator[str]:
    for member in MODULES[name] or exported(name):
        yield from python_lines(f"{name}:{member}", pkgutil.resolve_name(f"{name}:{member}"))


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


def mentioned_names(text: str) -> Iterator[str]:
    """Yield the path of each object that a page imports, links to its source, or names in full."""
    for module, names in IMPORT.findall(text):
        yield from (f"kvstore{module}:{name}" for name in re.findall(r"(\w+)(?: as \w+)?", names))
    # Such text may also be a file's name, or an attribute of a store.
    candidates = re.findall(r"`(kvstore[\w.]*)\.(\w+)[`(]", text)
    for name, file in re.findall(r"\[`([\w.]+)`\]\([./]*(?:kvstore/)?([\w/]+)\.py\)", text):
        candidates.append((f"kvstore.{file.replace('/', '.')}", CLASSES_OF_ATTRIBUTES.get(name, name)))
    for module, name in candidates:
        with suppress(ImportError):
            if name in exported(module):
                yield f"{module}:{name}"


def page_lines(text: str) -> Iterator[str]:
    """Yield the lines of what a page documents. A class's members count if they are shown, or named as code."""
    code = re.findall(r"\w+", " ".join(re.findall(r"`[^`\n]+`|:members:.*", text)))
    shown = dict(autodoc_names(text))
    for path in {*shown, *mentioned_names(text)}:
        thing = pkgutil.resolve_name(path)
        own, *members = python_lines(path, thing)
        attributes = re.findall(r"^ +(\w+):", inspect.getdoc(thing) or "", re.MULTILINE) if path in shown else []
        yield own
        for line in members:
            if shown.get(path) or line.partition("(")[0].rpartition(".")[2] in (*code, *attributes):
                yield line


def documented_lines() -> Iterator[str]:
    for page in (ROOT / "README.md", *ROOT.glob("docs/**/*.md")):
        yield from page_lines(page.read_text())


def other_lines() -> Iterator[str]:
    """Yield stores, commands, flags, the parameters of codecs and optimizers, variables, and C functions."""
    yield from (f"store {name}" for name in (*kvstore.STORES, *kvstore.ALIASES))
    for name, command in {"kvstore-server": cli, **cli.commands}.items():
        flags = [flag for option in command.params for flag in option.opts + option.secondary_opts if flag[0] == "-"]
        yield from (f"command {name} {flag}".strip() for flag in ("", *flags))
    settings: dict[str, Any] = {"gossip": GossipSettings}
    settings |= {f"codec {name}": registry.codec_class(name).params_type for name in registry.known_names()}
    settings |= {f"optimizer {name}": spec.find_optimizer(name).Params for name in spec.OPTIMIZERS}
    for owner, struct in settings.items():
        yield from (f"{owner} {field.encode_name}" for field in msgspec.structs.fields(struct))
    yield from (f"entry-points {group}" for group in (registry.ENTRY_POINTS, spec.ENTRY_POINT_GROUP))
    package = Path(kvstore.__file__).parent
    source = "".join(path.read_text() for folder in ("", "*/") for path in package.glob(f"{folder}**/*.py"))
    variables = {*ENVIRONMENT.values(), *re.findall(r'"((?:KVSTORE|DMLC|MXNET)_[A-Z_]*[A-Z])"', source)}
    yield from (f"variable {name}" for name in variables)
    header = (package / "bindings" / "c_api" / "kvstore.h").read_text()
    yield from (f"c {name}" for name in re.findall(r"^\w[\w *]*?(\w+)\(", header, re.MULTILINE))


def current_lines() -> set[str]:
    return {*other_lines(), *documented_lines(), *(line for name in MODULES for line in module_lines(name))}


def with_checksum(lines: Iterable[str]) -> str:
    """Return the record's text. Without the checksum, a name could go unnoticed together with its line."""
    text = "".join(f"{line}\n" for line in sorted(lines))
    return f"# Only `public_names.py` writes this file. {hashlib.sha256(text.encode()).hexdigest()}\n{text}"


def read_permanent() -> set[str]:
    text = PERMANENT.read_text()
    lines = {*text.splitlines()[1:]}
    if text != with_checksum(lines):
        raise click.ClickException(f"{PERMANENT} was edited, but its names are permanent: restore it from git")
    return lines


def record(current: set[str]) -> None:
    permanent = read_permanent()
    PERMANENT.write_text(with_checksum(permanent | current))
    for line in sorted(current - permanent):
        print(f"added: {line}")


@click.command(help="Add the new public names to the record.")
@click.option("--release", is_flag=True, hidden=True, expose_value=False)  # the release steps of 0.8.0 pass it
def main() -> None:
    record(current_lines())


if __name__ == "__main__":
    main()
