"""Writes messages to standard error: with `gradkv:`, and on a line of their own even while a progress bar is shown."""

from __future__ import annotations

import logging
import sys
from contextlib import nullcontext

log = logging.getLogger("kvstore")

FORMAT = "%(asctime)s %(levelname)s %(name)s: %(message)s"
ERASE_LINE = "\r\x1b[K"
_DETAILED = logging.Formatter(FORMAT)
_BRIEF = logging.Formatter("gradkv: %(message)s")


def write_line(text: str) -> None:
    stream = sys.stderr
    if stream.isatty():  # the bar may be another process's
        text = ERASE_LINE + text
    if tqdm := getattr(sys.modules.get("tqdm"), "tqdm", None):
        # It redraws the bars below the line. A signal handler that waits for this thread may be holding its lock.
        tqdm.write(f"{text}\n", file=stream, end="", nolock=True)
    else:
        stream.write(f"{text}\n")
    stream.flush()


class StderrUntilConfigured(logging.Handler):
    """Writes the messages that no handler of the application gets. A verbose log has times and levels."""

    def filter(self, record: logging.LogRecord) -> bool:
        return log.handlers == [self] and not (log.propagate and logging.getLogger().handlers)

    def emit(self, record: logging.LogRecord) -> None:
        try:
            write_line((_DETAILED if log.isEnabledFor(logging.INFO) else _BRIEF).format(record))
        except Exception:
            self.handleError(record)


_HANDLER = StderrUntilConfigured()


def show_messages() -> None:
    """Write this process's messages for as long as the application has not configured logging itself."""
    log.addHandler(_HANDLER)


def inform(text: str, *arguments: object) -> None:
    """Log a routine event. Its level is INFO, but it is shown whenever warnings are, since users wait for it."""
    if not log.isEnabledFor(logging.WARNING):
        return
    if not log.hasHandlers():  # logging's last resort takes only warnings
        show_messages()
    record = log.makeRecord(log.name, logging.INFO, __file__, 0, text, arguments, None)
    tqdm = getattr(sys.modules.get("tqdm"), "tqdm", None)
    # An application's handlers know nothing of its progress bars.
    with tqdm.external_write_mode(nolock=True) if tqdm and not _HANDLER.filter(record) else nullcontext():
        log.handle(record)


def always_show_messages(level: str) -> None:
    """As `show_messages`, in a tool that knows nothing of gradkv: its configuration would hide or reformat them."""
    log.setLevel(level)
    log.propagate = log.disabled = False
    show_messages()
