"""`gradkv status --watch`: shows a running job on the terminal, within 80 columns."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from contextlib import suppress

from rich.console import Group
from rich.live import Live
from rich.text import Text

from kvstore.config import Config
from kvstore.errors import KVStoreError
from kvstore.network.addresses import scheduler_endpoint
from kvstore.server.launch.processes.output import counted
from kvstore.server.observe.history import NO_STATUS, PACE, JobHistory, Point
from kvstore.server.observe.progress import progress
from kvstore.server.observe.view import JobView, view_of
from kvstore.server.status.ask import ask_status
from kvstore.server.tables import console, plain, ratio, size, table

EVERY = 2.0
"""Seconds between two requests for the job's status."""
MAX_LISTED_WORKERS = 16
"""The maximum number of workers that are listed. Workers with a remark are chosen first, then the lowest ranks."""
LEVELS = "▁▂▃▄▅▆▇█"
"""The characters of a sparkline, from the lowest value to the highest."""
SPARK_WIDTH = 40
"""The maximum number of characters in a sparkline."""


def screen(view: JobView) -> Group:
    """Return one screen of `status --watch`: a summary, sparklines, warnings, and a table of the workers."""
    sent = view.pushed.bytes + view.pulled.bytes
    raw = view.pushed.raw + view.pulled.raw
    head = f"Job {plain(view.job)}, {counted(len(view.workers), 'worker')}"
    traffic = f"{size(sent)} transferred, compression ratio {ratio(raw, sent)}." if sent else "No rounds yet."
    curves = [
        f"{'rounds/min' if name == PACE else plain(name)[:20]:20} {spark(points)} {points[-1].mean:.4g}"
        for name, points in view.curves.items()
    ]

    remark_by_rank = dict(view.remarks)
    remarks = [f"Warning: {plain(text)}" for text in view.alerts[:3]]
    remarks += [f"Worker {rank}: {text}" for rank, text in view.remarks[:5]]

    # If there are too many workers, list those with a remark first. The rows are in the order of rank.
    listed = sorted(view.workers, key=lambda worker: (worker.rank not in remark_by_rank, worker.rank))[
        :MAX_LISTED_WORKERS
    ]
    rich_table = table("", ("worker", "state"), ("round", "computing", "encoding", "network", "waiting", "sent/s"))
    for worker in sorted(listed, key=lambda worker: worker.rank):
        shares = [f"{100 * share:.0f} %" for share in worker.spent or ()] or ["-"] * 4
        rich_table.add_row(str(worker.rank), worker.state, str(worker.round), *shares, size(round(worker.sent)))
    unlisted = len(view.workers) - len(listed)
    more = [f"and {unlisted} more workers"] if unlisted else []

    lines = [Text(line, overflow="ellipsis", no_wrap=True) for line in (head, progress(view), traffic, *curves[:6])]
    return Group(*lines, *(Text(remark, "bold") for remark in remarks), rich_table, *map(Text, more))


def spark(points: Sequence[Point]) -> str:
    """Return a sparkline of the points' finite means, of at most `SPARK_WIDTH` block characters.

    A longer curve is thinned to every n-th point, without averaging. The heights span the minimum to the maximum of the
    shown values.
    """
    # Take every `step`-th point, where `step` is rounded up so that the line fits.
    step = max(-(-len(points) // SPARK_WIDTH), 1)
    values = [point.mean for point in points[::step] if math.isfinite(point.mean)]
    least = min(values, default=0.0)
    most = max(values, default=0.0)
    return "".join(LEVELS[int((value - least) / ((most - least) or 1.0) * (len(LEVELS) - 1))] for value in values)


def watch(config: Config, timeout: float) -> int:
    """Poll the job's scheduler and display the job, until it ends or the user presses Ctrl-C. Return 0.

    On a terminal the screen is redrawn every `EVERY` seconds; otherwise a progress line is printed each time. If the
    first request fails within `timeout` seconds, its `KVStoreError` is raised.
    """
    terminal = console()
    history = JobHistory()
    with suppress(KeyboardInterrupt), Live(console=terminal, auto_refresh=False) as live:
        while True:
            try:
                status = ask_status(scheduler_endpoint(config), timeout, config=config)
            except KVStoreError:
                if history.status is NO_STATUS:
                    raise
                terminal.print("The job has ended, or its scheduler no longer responds.")
                break

            history.add(status, time.monotonic())
            if terminal.is_terminal:
                live.update(screen(view_of(history)), refresh=True)
            else:
                view = view_of(history)
                terminal.print(progress(view), *(f"warning: {plain(text)}" for text in view.alerts), sep="\n")
            time.sleep(EVERY)
    return 0
