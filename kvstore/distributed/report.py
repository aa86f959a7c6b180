"""Builds the `Report` that a worker sends with its heartbeats, from counters that it keeps anyway."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Sequence

from kvstore.compression.sent_share import share_of
from kvstore.distributed.key import DistKey
from kvstore.distributed.worker import WorkerStateMachine
from kvstore.network.report import KeyGroup, Report
from kvstore.runtime.member import LEAVING
from kvstore.runtime.termination import SIGTERM_RECEIVED
from kvstore.values.dtypes import is_float
from kvstore.values.keys import group_names
from kvstore.values.magnitude import LeftOut
from kvstore.values.participation import Participation
from kvstore.values.progress import LoggedMetrics

MAX_REPORTING_TIME_SHARE = 0.002
"""The largest share of time that building reports may take. With very many keys, reports become less frequent."""


class Reporter:
    """A callable that builds one worker's `Report` for each heartbeat. It runs in the background thread."""

    def __init__(
        self,
        keys: Callable[[], Sequence[DistKey]],
        logged: LoggedMetrics,
        state_machine: WorkerStateMachine,
        participation: Participation,
        failed_checkpoints: Callable[[], tuple[int, str]] = lambda: (0, ""),
    ) -> None:
        """Keep the sources of the report's figures, and start the clock of its `seconds`. Nothing is built yet.

        `keys` returns the store's current keys.
        """
        self._keys = keys
        self._logged = logged
        self._state_machine = state_machine
        self._participation = participation
        self._failed_checkpoints = failed_checkpoints
        self._joined = time.monotonic()
        self._next = 0.0
        """The monotonic time before which no report is built."""

    def __call__(self) -> Report | None:
        """Return a current report, or None if building one now would exceed the time share `MAX_REPORTING_TIME_SHARE`.

        A worker that is leaving or has aborted always gets a report, since it is the last one.
        """
        began_at = time.monotonic()
        member = self._state_machine.member
        if began_at < self._next and member.state is not LEAVING and not member.has_aborted:
            return None

        # Pause in proportion to the time that this report took to build.
        report = self._build_report(began_at)
        now = time.monotonic()
        self._next = now + (now - began_at) / MAX_REPORTING_TIME_SHARE
        return report

    def _build_report(self, now: float) -> Report:
        """Collect the counters of all keys, the session and the local steps into a new `Report`.

        This takes the logged metrics from `LoggedMetrics`. Only the lowest rank that is still in the job includes the
        groups of keys.
        """
        keys = self._keys()
        session = self._state_machine.session
        member = self._state_machine.member

        # Only one worker reports the groups of keys: the lowest rank that is still in the job.
        reports_groups = all(member.roster.worker(rank).gone for rank in range(member.rank or 0))

        counters = [key.counters for key in keys]

        # Only trainable floating-point keys that have been pushed count toward `only_zeros`.
        gradient_keys = [key for key in keys if key.counters.raw_bytes and key.trainable and is_float(key.dtype)]
        sent_by_codec: Counter[str] = Counter()
        for key in keys:
            sent_by_codec.update(key.sent_as)

        return Report(
            seconds=now - self._joined,
            round=max((key.rounds_in_all for key in keys), default=0),
            wait_seconds=sum(counts.wait_seconds for counts in counters),
            encode_seconds=sum(counts.encode_seconds for counts in counters),
            push_seconds=session.push_seconds if session else 0.0,
            link_seconds=session.link_seconds if session else 0.0,
            raw_bytes=sum(counts.raw_bytes for counts in counters),
            sent=dict(sent_by_codec),
            raw_pulled_bytes=sum(key.raw_pulled_bytes for key in keys),
            pulled_bytes=sum(counts.pulled_bytes for counts in counters),
            only_zeros=bool(gradient_keys) and all(key.encoder.sent.only_zeros for key in gradient_keys),
            logged=self._logged.take(),
            groups=_groups(keys) if reports_groups else [],
            non_finite=self._logged.non_finite,
            left_out=_left_out(keys),
            takes_fewer_steps=self._participation.takes_fewer_steps,
            straggler_seconds=self._participation.straggler_seconds,
            samples=self._participation.samples,
            first_step=self._participation.first_step,
            tally=self._participation.tally,
            has_finished=self._participation.has_finished,
            lacks_finish=self._participation.lacks_finish and not SIGTERM_RECEIVED.is_set(),
            failed_checkpoints=self._failed_checkpoints(),
            shortfall=self._participation.shortfall,
            throughput=self._participation.throughput,
            overhead_seconds=self._participation.overhead_seconds,
        )


def _left_out(keys: Sequence[DistKey]) -> LeftOut | None:
    """Merge the keys' `left_out` records: the highest count, with the latest round and norm. None if none has one.

    A record counts the rounds from which the servers left this worker's push out as faulty.
    """
    if not (records := [key.left_out for key in keys if key.left_out]):
        return None
    latest = max(records, key=lambda left_out: left_out.round)
    return LeftOut(max(left_out.times for left_out in records), latest.round, latest.norm)


def _groups(keys: Sequence[DistKey]) -> list[KeyGroup]:
    """Group the keys by their names (`group_names`), and return the summed statistics of each group."""
    groups: dict[str, list[DistKey]] = {}
    for key, name in zip(keys, group_names([key.key for key in keys]), strict=True):
        groups.setdefault(name, []).append(key)
    return [_summed(name, members) for name, members in groups.items()]


def _summed(name: str, keys: Sequence[DistKey]) -> KeyGroup:
    """Return the statistics of `keys` as one `KeyGroup`, whose codec is the one that has sent the most bytes."""
    sent_by_codec: Counter[str] = Counter()
    for key in keys:
        sent_by_codec.update(key.sent_as)

    elements = sum(key.elements for key in keys)
    return KeyGroup(
        name=name,
        codec=max(sent_by_codec, key=sent_by_codec.__getitem__, default="none"),
        elements=elements,
        raw_bytes=sum(key.counters.raw_bytes for key in keys),
        sent_bytes=sum(sent_by_codec.values()),
        sent_share=share_of(key.encoder.sent for key in keys),
        unsent=sum(key.encoder.sent.unsent * key.elements for key in keys) / max(elements, 1),
    )
