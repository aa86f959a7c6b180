"""Writes messages to standard error: with `gradkv:`, and on a line of their own even while a progress bar is shown."""

from __future__ import annotations

import logging
import sys
from contextlib import nullcontext

log = logging.getLogger("kvstore")

FORMAT = "%(asctime)s %(levelname)s %(name)s: %(message)s"
ERASE_LINE = "\r\x1b[K"
"""The terminal's control codes that return to the start of the line and erase it."""
_DETAILED = logging.Formatter(FORMAT)
_BRIEF = logging.Formatter("gradkv: %(message)s")


def write_line(text: str) -> None:
    """Write a line to standard error and flush it, without garbling a progress bar that is being shown.

    On a terminal, the current line is erased first. If tqdm is imported, it writes the line and redraws its bars.
    """
    stream = sys.stderr
    if stream.isatty():  # Erase the current line, since the bar may be another process's.
        text = ERASE_LINE + text
    if tqdm := getattr(sys.modules.get("tqdm"), "tqdm", None):
        # tqdm redraws its bars below the line. A signal handler that waits for this thread may be holding its lock.
        tqdm.write(f"{text}\n", file=stream, end="", nolock=True)
    else:
        stream.write(f"{text}\n")
    stream.flush()


class StderrUntilConfigured(logging.Handler):
    """A logging handler that writes gradkv's messages to standard error unless the application has its own handlers.

    Messages begin with `gradkv:`, or at the levels INFO and DEBUG with the time and the level.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        """Accept the record only if no other handler, on gradkv's logger or on the root logger, receives it."""
        return log.handlers == [self] and not (log.propagate and logging.getLogger().handlers)

    def emit(self, record: logging.LogRecord) -> None:
        """Write the record to standard error, with the time and level if the logger is enabled for INFO."""
        try:
            write_line((_DETAILED if log.isEnabledFor(logging.INFO) else _BRIEF).format(record))
        except Exception:
            self.handleError(record)


_HANDLER = StderrUntilConfigured()


def show_messages() -> None:
    """Install the handler that writes gradkv's messages to standard error until the application configures logging."""
    log.addHandler(_HANDLER)


def inform(text: str, *arguments: object) -> None:
    """Log a routine event. Its level is INFO, but it is shown whenever warnings are, since users wait for it.

    If the logger has no handler, this first installs the one that writes to standard error.
    """
    if not log.isEnabledFor(logging.WARNING):
        return

    # Without a handler, `logging` would print only warnings.
    if not log.hasHandlers():
        show_messages()

    # Create the record directly, since `log.info` would be dropped at the level WARNING.
    record = log.makeRecord(log.name, logging.INFO, __file__, 0, text, arguments, None)
    tqdm = getattr(sys.modules.get("tqdm"), "tqdm", None)

    # Clear the progress bars while an application's handlers write, since those handlers know nothing of them.
    with tqdm.external_write_mode(nolock=True) if tqdm and not _HANDLER.filter(record) else nullcontext():
        log.handle(record)


def always_show_messages(level: str) -> None:
    """Write gradkv's messages from `level` on to standard error, whatever the application's logging configuration.

    This is for a tool that knows nothing of gradkv, whose configuration would hide or reformat them. It enables the
    logger and stops its propagation to the root logger.
    """
    log.setLevel(level)
    log.propagate = log.disabled = False
    show_messages()
