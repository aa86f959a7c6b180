"""Adapts the package's docstrings, which are like Markdown, for Sphinx."""

from __future__ import annotations

import inspect
import re
import sys
from typing import Any

from sphinx.application import Sphinx
from sphinx.util.inspect import stringify_signature

CODE = re.compile(r"(?<!`)`([^`]+)`(?!`)(?=(\w?))")
EXAMPLE = re.compile(r"^Example:\n((?: .*\n|\n)+)", re.MULTILINE)


class Anything(type):
    """A class that has whatever is asked of it."""

    __version_info__ = (99,)

    def __getattr__(cls, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        members = {"__module__": repr(cls), "__call__": lambda self, function: function}  # an instance may decorate
        return Anything(name, (), members)

    def __repr__(cls) -> str:
        """Return the dotted name of the real object, which signatures show."""
        return cls.__name__ if cls.__module__ == __name__ else f"{cls.__module__}.{cls.__name__}"

    def __getitem__(cls, argument: object) -> Any:
        return cls


def stand_in(*modules: str) -> None:
    """Let bindings be imported, for their docstrings, without the frameworks, which are large."""
    sys.modules.update((module, Anything(module, (), {})) for module in modules)  # type: ignore[misc]


def as_restructured_text(lines: list[str]) -> list[str]:
    """Convert a docstring for Sphinx. Tables are left out, and the program under `Example:` becomes a code block."""
    text = "".join(f"{line}\n" for line in lines if not line.startswith("|"))
    examples = [f"\n.. rubric:: Example\n\n.. code-block:: python\n\n{code}" for code in EXAMPLE.findall(text)]

    lines = CODE.sub(_marked, EXAMPLE.sub("", text)).split("\n")
    for number, line in enumerate(lines):
        following = next((after for after in lines[number + 1 :] if after), "")
        if line.endswith("::") and depth(following) <= depth(line):  # nothing but code follows: Python took its margin
            lines[number + 1 :] = [f"    {after}" for after in lines[number + 1 :]]
    return with_code_announced(lines) + "".join(examples).split("\n")


def _marked(code: re.Match[str]) -> str:
    """One backtick at each side stays where a name stands, which may become a link."""
    ticks = "`" if re.fullmatch(r"[\w.]+", code[1]) else "``"
    return f"{ticks}{code[1]}{ticks}" + "\\ " * bool(code[2])


def with_code_announced(lines: list[str]) -> list[str]:
    """The same with `::` before code, which is what is indented after an empty line."""
    announced: list[str] = []
    before, code = "", False
    for line in lines:
        if line and (before == "" or depth(line) <= depth(before)):
            code = False
        if line and not code and announced and not announced[-1] and depth(line) > depth(before):
            code = True
            if not before.endswith("::"):
                announced += [" " * depth(before) + "::", ""]
        elif line and not code:
            before = line
        announced.append(line)
    return announced


def depth(line: str) -> int:
    """By how many characters a line is indented."""
    return len(line) - len(line.lstrip())


def plain_signature(
    app: Sphinx, what: str, name: str, found: Any, options: Any, signature: str | None, returns: str | None
) -> tuple[str, None] | None:
    """Show a class's signature without types if they carry msgspec's constraints, which would bury the defaults."""
    if what != "class" or "msgspec.Meta" not in (signature or ""):
        return None

    parameters = [one.replace(annotation=one.empty) for one in inspect.signature(found).parameters.values()]
    return stringify_signature(inspect.Signature(parameters)), None


def setup(app: Sphinx) -> dict[str, bool]:
    """Called by Sphinx."""

    def read(app: Sphinx, what: str, name: str, found: Any, options: Any, lines: list[str]) -> None:
        lines[:] = as_restructured_text(lines)
        if what in ("property", "attribute"):
            lines[:0] = ["..", ""]  # an empty comment, else napoleon takes what stands before a colon for a type

    def read_help(app: Sphinx, command: Any, lines: list[str]) -> None:
        """What has lines of its own in the help of a command is code."""
        lines[:] = with_code_announced([line.replace("| ", "    ", line.startswith("| ")) for line in lines])

    def skip(app: Sphinx, what: str, name: str, member: Any, is_skipped: bool, options: Any) -> bool | None:
        """Leave out the fields of a named tuple, which its class describes."""
        return True if (member.__doc__ or "").startswith("Alias for field number") else None

    app.connect("autodoc-skip-member", skip)
    app.connect("autodoc-process-docstring", read, priority=100)  # before napoleon
    app.connect("autodoc-process-signature", plain_signature)
    app.connect("sphinx-click-process-description", read_help)
    return {"parallel_read_safe": True}
