"""The job's description as the scheduler keeps it, for the workers that come later. Pure, but for its log."""

from __future__ import annotations

import logging

import msgspec

from kvstore.errors import ProtocolError
from kvstore.group.description import Part, Subject, differences, report
from kvstore.network.messages import AllGather

log = logging.getLogger("kvstore.server")

SUBJECTS = {subject.topic: subject for subject in Subject}
_LONGEST_LINE = 2000


class Descriptions:
    """A script may train several models in turn, so each subject has a list of parts."""

    def __init__(self) -> None:
        self._parts: dict[str, list[Part]] = {topic: [] for topic in SUBJECTS}

    def record(self, request: AllGather) -> None:
        """Keep the part of a worker that began the job, unless another's is there for this turn."""
        if request.turn > len(self._parts[request.topic]):
            self._parts[request.topic].append(part_of(request))

    def compare(self, request: AllGather) -> Part | None:
        """Return the job's part, if it has one yet. A difference is logged, since `launch` shows no remote output."""
        own = part_of(request)
        parts = self._parts[request.topic]
        for part in parts:  # a joiner repeats its script's start, so any of them is right for it
            if not differences(own, part):
                return part
        if not parts:
            return None
        subject = SUBJECTS[request.topic]
        text = report(subject, f"worker {request.rank}", own, "the job", parts[-1])
        verdict = "It trains with its own" if own.accepts or subject is Subject.OPTIMIZER else "It is refused"
        log.warning("%s. %s", "".join(filter(str.isprintable, text[:_LONGEST_LINE])), verdict)
        return parts[-1]


def part_of(request: AllGather) -> Part:
    """Raises ProtocolError."""
    try:
        return msgspec.json.decode(request.value, type=Part)
    except msgspec.DecodeError as error:
        raise ProtocolError(f"worker {request.rank} sent an invalid value for {request.topic}: {error}") from error
