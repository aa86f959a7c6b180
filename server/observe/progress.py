"""Produces a job's periodic progress lines, and its warnings about workers."""

from __future__ import annotations

from kvstore.server.observe.history import PACE, JobHistory
from kvstore.server.observe.shares import NOTABLE_SHARE
from kvstore.server.observe.view import JobView, view_of
from kvstore.server.tables import plain

FIRST_PAUSE_SECONDS = 15.0
"""Seconds from the first round to the first progress line. Each later pause is twice the previous one."""
MAX_PAUSE_SECONDS = 300.0
"""The maximum seconds between two progress lines."""
WIDTH = 66
"""The maximum columns of a progress line, which leaves room for the prefix that `launch` adds."""


def progress(view: JobView) -> str:
    """Return a one-line summary of the job: its round, pace, communication and waiting shares, and logged values.

    Parts that do not fit into `WIDTH` columns are omitted.
    """
    parts = [f"{view.pace:.{0 if view.pace > 100 else 1}f}/min"] if view.pace else []
    parts += [] if view.lost is None else [f"{100 * view.lost:.0f} % communication"]
    parts += [f"{100 * view.waiting:.0f} % waiting"] if view.waiting and view.waiting >= NOTABLE_SHARE / 2 else []
    parts += [f"{plain(name)} {points[-1].mean:.4g}" for name, points in view.curves.items() if name != PACE]

    line = f"round {view.round}"
    for part in parts:
        line += f", {part}" if len(line) + 2 + len(part) <= WIDTH else ""
    return line


class ProgressReporter:
    """Decides which progress lines and warnings to print, and remembers which it has printed already."""

    def __init__(self) -> None:
        self._due = 0.0  # The time of the next progress line, or 0 before the first round.
        self._pause = FIRST_PAUSE_SECONDS
        self._named: set[int] = set()  # The workers that had a remark at the last progress line.
        self._alerted: set[str] = set()  # The logged names whose NaN has been announced.
        self._left_out: dict[int, int] = {}
        self._first_steps: dict[int, int | None] = {}

    def lines(self, history: JobHistory) -> list[str]:
        """Return the lines to print now: new joiners, new warnings, and the progress line if it is due.

        It prints nothing itself, but remembers the returned lines as shown.

        The first NaN under each logged name is announced immediately. So is a faulty worker, and again whenever the
        number of its faulty rounds has doubled.
        """
        names = {name for report in history.reports.values() for name in report.non_finite}
        alerts = [] if names <= self._alerted else [f"warning: {plain(text)}" for text in history.non_finite_values()]
        self._alerted |= names

        # The bit length of a count changes whenever the count has doubled.
        faulty = history.left_out
        counts = {rank: left_out.times.bit_length() for rank, left_out in faulty.items()}
        newly_faulty = [rank for rank, count in counts.items() if count != self._left_out.get(rank)]
        alerts += [f"warning: {faulty[rank].describe(rank)}" for rank in newly_faulty]
        self._left_out = counts

        return self._joiners(history) + alerts + self._periodic(history)

    def _joiners(self, history: JobHistory) -> list[str]:
        """Return a line for each joiner that has begun to train since the last call.

        A live worker counts if its report has a `first_step` that differs from the one seen at the last call.

        A joiner prints that too, but only on its own machine.
        """
        before = self._first_steps
        self._first_steps = {rank: report.first_step for rank, report in history.live_reports.items()}
        return [
            f"worker {rank} begins to train at step {step}"
            for rank, step in self._first_steps.items()
            if step not in (None, before.get(rank))
        ]

    def _periodic(self, history: JobHistory) -> list[str]:
        """Return the progress line and up to three new remarks about workers if they are due, or else [].

        The first line is due `FIRST_PAUSE_SECONDS` after the first round is seen, and no pause exceeds
        `MAX_PAUSE_SECONDS`. Further remarks are only counted, in a last line.

        The pause between lines doubles each time. A worker is named only once, until it has no remark any more.
        """
        if not history.round:
            return []
        self._due = self._due or history.now + self._pause
        if history.now < self._due:
            return []

        self._pause = min(2 * self._pause, MAX_PAUSE_SECONDS)
        self._due = history.now + self._pause
        view = view_of(history)
        new_remarks = [f"worker {rank}: {text}" for rank, text in view.remarks if rank not in self._named]
        self._named = {rank for rank, _ in view.remarks}
        return [
            progress(view),
            *new_remarks[:3],
            *([f"and {len(new_remarks) - 3} more workers"] if len(new_remarks) > 3 else []),
        ]
