"""Keeps the job's description on the scheduler, so that workers that join later can be compared with it.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import logging

import msgspec

from kvstore.errors import ProtocolError
from kvstore.group.description import Part, Subject, admits, differences, report
from kvstore.network.messages import AllGather

log = logging.getLogger("kvstore.server")

SUBJECTS = {subject.topic: subject for subject in Subject}
"""The subjects of a job's description, by the topic of their all-gather."""
_MAX_REPORT_CHARS = 2000
"""The maximum length, in characters, of a logged report of differences."""


class Descriptions:
    """The recorded parts of the job's description, by subject.

    Every list starts empty. A part is what one worker says about one subject, such as its optimizer.

    A script may train several models in turn, so each subject has a list of parts.
    """

    def __init__(self) -> None:
        self._parts: dict[str, list[Part]] = {topic: [] for topic in SUBJECTS}

    def record(self, request: AllGather) -> None:
        """Record the part in the request of a worker that began the job, unless one is recorded for this turn.

        `request.turn` numbers the worker's calls on this subject from 1. An invalid part raises `ProtocolError`.
        """
        if request.turn > len(self._parts[request.topic]):
            self._parts[request.topic].append(part_of(request))

    def compare(self, request: AllGather) -> Part | None:
        """Return the recorded part that matches the request's, or else the latest part, or None if there is none.

        Nothing is recorded, and a mismatch raises no error. Only an invalid part raises `ProtocolError`.

        A worker that is refused is logged here, since `launch` does not show the output of remote workers.
        """
        worker_part = part_of(request)
        parts = self._parts[request.topic]

        # A joiner repeats the start of its script, so any recorded part is right for it.
        for part in parts:
            if not differences(worker_part, part):
                return part
        if not parts:
            return None

        subject = SUBJECTS[request.topic]
        if not admits(subject, worker_part, parts[-1]):
            # The text comes from a worker, so limit its length and drop control characters.
            text = report(subject, f"worker {request.rank}", worker_part, "the job", parts[-1])
            log.warning("%s. It is refused", "".join(filter(str.isprintable, text[:_MAX_REPORT_CHARS])))
        return parts[-1]


def part_of(request: AllGather) -> Part:
    """Decode the part of a job description from an all-gather's value. Raise `ProtocolError` if it is invalid."""
    try:
        return msgspec.json.decode(request.value, type=Part)
    except msgspec.DecodeError as error:
        raise ProtocolError(f"worker {request.rank} sent an invalid value for {request.topic}: {error}") from error
