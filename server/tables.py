"""How the command speaks to people: remarks and tables that fit 80 columns, sizes, ratios, counts."""

from __future__ import annotations

import os
import shutil
import sys
import textwrap
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from kvstore.shared_types import Number

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table

WIDTH = 80

_UNITS = ("B", "kB", "MB", "GB", "TB", "PB")


def command_name() -> str:
    """Return the name of the command: the older one only if the user typed it."""
    return "kvstore-server" if Path(sys.argv[0]).name == "kvstore-server" else "gradkv"


def remark(text: str) -> str:
    """Return a message for standard error, prefixed with the command's name and word-wrapped on terminals. Indented
    lines are not wrapped: they are commands to copy.
    """
    text = f"{command_name()}: {text}"
    if not sys.stderr.isatty():  # programs look for whole lines
        return text
    width = min(shutil.get_terminal_size().columns, WIDTH)
    wrapper = textwrap.TextWrapper(width, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False)
    return "\n".join(line if line.startswith(" ") else wrapper.fill(line) for line in text.split("\n"))


def console(*, stderr: bool = False) -> Console:
    """Return a console of 80 columns, or fewer where the terminal has fewer, or as many as COLUMNS says."""
    from rich.console import Console

    columns = shutil.get_terminal_size().columns
    width = columns if os.environ.get("COLUMNS") else min(columns, WIDTH)
    # Markup is off, so that brackets, as in tcp://[::1]:80, are printed as they are.
    return Console(markup=False, highlight=False, width=width, stderr=stderr)


def table(title: str, texts: Sequence[str], numbers: Sequence[str] = ()) -> Table:
    """A table without lines. Columns of numbers stand right and are never broken; long texts go on in the next line."""
    from rich.table import Table

    shown = Table(title=title, title_justify="left", box=None, padding=(0, 2, 0, 0), pad_edge=False)
    for text in texts:
        shown.add_column(text, overflow="fold")
    for number in numbers:
        shown.add_column(number, justify="right", no_wrap=True)
    return shown


def size(count: Number) -> str:
    """Return bytes in decimal units: '1.50 MB'."""
    amount = float(count)
    unit = 0
    while amount >= 1000 and unit < len(_UNITS) - 1:
        amount = amount / 1000
        unit = unit + 1
    return f"{amount:.{1 + (amount < 100)}f} {_UNITS[unit]}" if unit else f"{count} B"


def ratio(raw: Number, received: Number) -> str:
    """Return how many times less was received than raw gradients would have taken: '15.9 x'."""
    return f"{raw / received:.1f} x" if received else "-"


def percentage(share: float, received: Number) -> str:
    """Return the share of the pushed elements that were not zero as they arrived: '12.3 %'."""
    return f"{100 * share:.3g} %" if received else "-"


def plain(text: str) -> str:
    """Return text from another process without characters that could control a terminal."""
    return "".join(character if character.isprintable() else "?" for character in text)
