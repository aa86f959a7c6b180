"""Shows the progress of a long transfer: a bar on a terminal, or else a few log lines."""

from __future__ import annotations

import contextlib
import sys
from typing import NamedTuple

from kvstore.terminal import inform

BAR_AFTER = 1.0
"""Seconds until a transfer gets a progress bar."""
REDRAW = 0.25
"""Seconds between two updates of the bar."""
LOG_AFTER = 5.0
"""Seconds until the first log line of a transfer. The pauses double from there."""


class Transfer(NamedTuple):
    """The progress of one transfer: its name (`what`), its start time, and the `share` that is done, from 0 to 1.

    Nothing is shown in its first `quiet` seconds.
    """

    what: str
    started: float
    share: float
    quiet: float = 0.0


class TransferDisplay:
    """Shows the progress of one transfer at a time on stderr. `mode` is `Config.progress`."""

    def __init__(self, mode: str) -> None:
        """Start with nothing shown. The mode "auto" becomes "bar" if stderr is a terminal, and otherwise "log"."""
        self._mode = mode
        if mode == "auto":
            self._mode = "bar" if sys.stderr is not None and sys.stderr.isatty() else "log"
        self._shown: Transfer | None = None
        self._next = 0.0

    def show(self, transfer: Transfer | None, who: str, now: float) -> None:
        """Redraw the bar or log a line if one is due, and report the end of the transfer that was shown before.

        `transfer` is None if none is in progress. `who` names this process.
        """
        shown = self._shown
        is_bar = self._mode == "bar"

        # Report the end of the shown transfer, if it is over or another has replaced it. The escape code clears the
        # rest of the line.
        if shown is not None and (transfer is None or transfer.started != shown.started):
            self._shown = None
            self._next = now + shown.quiet  # A step may consist of many late calls.
            text = f"{who}: {shown.what} finished after {now - shown.started:.0f} s"
            if is_bar:
                _write(f"\rgradkv: {text}\x1b[K\n")
            else:
                inform("%s", text)

        # Show nothing before the first progress, between two updates, or while the transfer is still young.
        if self._mode == "off" or transfer is None or not transfer.share or now < self._next:
            return
        seconds = now - transfer.started
        if seconds < max(transfer.quiet, BAR_AFTER if is_bar else LOG_AFTER):
            return

        # Waiting for as long as the transfer has lasted doubles the pauses between log lines.
        self._shown = transfer
        self._next = now + (REDRAW if is_bar else seconds)
        share = min(transfer.share, 1.0)
        state = f"{share:.0%}, {seconds * (1 - share) / share:.0f} s left"
        if is_bar:
            _write(f"\rgradkv: {who}: {transfer.what} {_bar(share)} {state}\x1b[K")
        else:
            inform("%s: %s: %s", who, transfer.what, state)


def _bar(share: float) -> str:
    """Return a progress bar of 20 columns, filled to `share`."""
    # The import of a library such as rich draws random numbers, here while a seeded script is training.
    return f"[{'#' * int(20 * share):<20}]"


def _write(text: str) -> None:
    """Write `text` to stderr at once, and ignore errors."""
    with contextlib.suppress(OSError, ValueError):  # A closed terminal must not end the job.
        sys.stderr.write(text)
        sys.stderr.flush()
