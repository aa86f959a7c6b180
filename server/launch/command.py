"""Parses the workers' command, which may be one quoted argument, as for MXNet's launch.py."""

from __future__ import annotations

import re
import shlex
import shutil
from collections.abc import Sequence

from kvstore.errors import ConfigError

_LITERAL = re.compile(r"""\\.|'[^']*'|"[^"$`]*\"""")
"""Matches the escaped and quoted parts of a command, which a shell would take literally."""
_SHELL_SYNTAX = re.compile(r"[|&;<>$`*?(){}\[\n]|(?:^|\s)[~#]|^\s*\w+=")
"""Matches syntax that needs a shell: operators, expansions, globs, comments and leading assignments."""


def split_command(command: Sequence[str], path: str | None = None) -> tuple[str, ...]:
    """Return `command` as a program and its arguments, splitting its first item if that is a quoted command line.

    An item that names an executable is not split. `path` is the workers' PATH.

    Raises:
        ConfigError: The quoted command cannot be parsed, or needs a shell. No shell is started implicitly, because it
            would exit on SIGTERM while the worker is still saving.
    """
    if not command or not re.search(r"\s", command[0]) or shutil.which(command[0], path=path):
        return tuple(command)

    text, *arguments = command
    program = next(iter(text.split()), "")
    if not program or (program.startswith("/") and not shutil.which(program)):
        return tuple(command)  # It is a path with spaces, which may exist only on other hosts.

    # Mask the quoted and escaped parts, in which shell syntax has no effect.
    if _SHELL_SYNTAX.search(_LITERAL.sub("_", text.strip())):
        script = shlex.quote(" ".join([text, *map(shlex.quote, arguments)]))
        raise ConfigError(f"the quoted command {text!r} needs a shell. Give it as: -- sh -c {script}")
    try:
        return (*shlex.split(text), *arguments)
    except ValueError as error:
        raise ConfigError(f"cannot read the quoted command {text!r}: {error}") from error


def hint_for(command: Sequence[str]) -> str:
    """Return a hint to append to the error that `command`'s program was not found, or '' if there is none.

    The first applies if the program's name has several words, and the second if it ends in .py. The file system is not
    consulted.

    The hints are to omit the quotes around a command line, and to run a .py file with `python`.
    """
    if len(command[0].split()) > 1:
        return ". If it is a program with arguments, omit the quotes"
    return f": did you mean `python {shlex.join(command)}`?" if command[0].endswith(".py") else ""
