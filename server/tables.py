"""Formats the output of the `gradkv` command: messages and tables that fit 80 columns, sizes and ratios."""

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
"""The maximum width of the output, in columns."""

_UNITS = ("B", "kB", "MB", "GB", "TB", "PB")


def command_name() -> str:
    """Return "gradkv", or "kvstore-server" if the user ran the command by that name."""
    return "kvstore-server" if Path(sys.argv[0]).name == "kvstore-server" else "gradkv"


def remark(text: str) -> str:
    """Return `text` as a message for stderr: prefixed with the command's name, and word-wrapped on a terminal.

    Indented lines are not wrapped, because they are commands to copy.
    """
    text = f"{command_name()}: {text}"
    if not sys.stderr.isatty():  # Programs that read the output look for whole lines.
        return text

    width = min(shutil.get_terminal_size().columns, WIDTH)
    wrapper = textwrap.TextWrapper(width, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False)
    return "\n".join(line if line.startswith(" ") else wrapper.fill(line) for line in text.split("\n"))


def console(*, stderr: bool = False) -> Console:
    """Return a rich `Console` without markup, as wide as the terminal up to 80 columns. `COLUMNS` lifts the limit."""
    from rich.console import Console

    columns = shutil.get_terminal_size().columns
    width = columns if os.environ.get("COLUMNS") else min(columns, WIDTH)
    # Markup is off, so that brackets, as in tcp://[::1]:80, are printed as they are.
    return Console(markup=False, highlight=False, width=width, stderr=stderr)


def table(title: str, texts: Sequence[str], numbers: Sequence[str] = ()) -> Table:
    """Return an empty, borderless rich `Table` with the text columns `texts` and the number columns `numbers`.

    Numbers are right-aligned and never wrapped. Long texts continue on the next line.
    """
    from rich.table import Table

    rich_table = Table(title=title, title_justify="left", box=None, padding=(0, 2, 0, 0), pad_edge=False)
    for text in texts:
        rich_table.add_column(text, overflow="fold")
    for number in numbers:
        rich_table.add_column(number, justify="right", no_wrap=True)
    return rich_table


def size(count: Number) -> str:
    """Format a number of bytes in decimal units, such as '1.50 MB'."""
    amount = float(count)
    unit_index = 0
    while amount >= 1000 and unit_index < len(_UNITS) - 1:
        amount = amount / 1000
        unit_index = unit_index + 1

    # Show two decimals below 100, and one from 100 on. Plain bytes have none.
    return f"{amount:.{1 + (amount < 100)}f} {_UNITS[unit_index]}" if unit_index else f"{count} B"


def ratio(raw: Number, received: Number) -> str:
    """Format the compression ratio of uncompressed to received bytes, as in '15.9 x'. Give '-' if none arrived."""
    return f"{raw / received:.1f} x" if received else "-"


def percentage(share: float, received: Number) -> str:
    """Format `share`, the fraction of pushed elements that arrived nonzero, as '12.3 %'. Give '-' if none arrived."""
    return f"{100 * share:.3g} %" if received else "-"


def plain(text: str) -> str:
    """Replace unprintable characters by '?', so that text from another process cannot control the terminal."""
    return "".join(character if character.isprintable() else "?" for character in text)
