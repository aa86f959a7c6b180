"""`StoreGroup`: the workers of a distributed store as a `Group`.

An all-gather is one round trip to the scheduler, which decides which ranks to wait for
(`server/scheduler/collective.py`). Transfers pass through the servers' mailboxes (`server/shard/mailbox.py`). The bytes
of one transfer are a *parcel*, which is cut into *pieces* that are spread over the servers.
"""

from __future__ import annotations

import contextlib
import copy
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import islice
from typing import cast

import msgspec
import numpy as np

from kvstore.config import Config
from kvstore.distributed.calls import OperationRunner
from kvstore.distributed.operation import UNTIL_DEADLINE, Request
from kvstore.distributed.settings import to_all_servers
from kvstore.errors import PeerLostError, ServerError
from kvstore.group.group import Gathered, Group
from kvstore.network.messages import AllGather, AllGathered, DropParcel, GetPiece, PutPiece
from kvstore.runtime.state_machine import SCHEDULER, server_address
from kvstore.shared_types import Role
from kvstore.values.dtypes import NDArray

PIECE_BYTES = 2**20
"""The size of the pieces into which a parcel is cut."""
PIECES_PER_REPORT = 16
"""The number of pieces that `post` uploads between two progress reports."""
POLL_SECONDS = 0.05
"""The interval at which `fetch` polls for the sender's progress report."""
FETCH_TIMEOUT_SECONDS = 60.0
"""Seconds that `fetch` waits for the sender's next report. It is capped at half of the store's timeout."""


class StoreGroup(Group):
    """A `Group` of all workers of a store, whose collectives run through the scheduler and the servers.

    `KVStore.group` and `KVStore.group_at_round` return one.
    """

    member = "worker"

    def __init__(
        self,
        calls: OperationRunner,
        config: Config,
        rank: int,
        locked: Callable[[], contextlib.AbstractContextManager[None]],
        admits_joiners: bool,
    ) -> None:
        """Set up a group of all `config.num_workers` ranks, with no round and no deadline. Nothing is sent.

        `locked` returns a context that holds the store's lock. `admits_joiners` says if workers may join later.
        """
        self.rank = rank
        self.size = config.num_workers
        self._calls = calls
        self._num_servers = config.num_servers
        self._patience = min(FETCH_TIMEOUT_SECONDS, config.timeout / 2)
        """Seconds that `fetch` waits for the sender's next progress report."""
        self._locked = locked
        self._admits_joiners = admits_joiners
        self._round: int | None = None
        self._deadline: float | None = None
        self._turns: Counter[tuple[str, int | None]] = Counter()
        """The number of all-gathers so far, by topic and round. It pairs up the calls of different ranks."""

    def at_round(self, round: int | None, deadline: float | None) -> StoreGroup:
        """Return a copy of this group whose collectives belong to `round`, and have the given `deadline`.

        `deadline` is the number of seconds after which an all-gather completes without the late workers, or None to
        wait for all.
        """
        group = copy.copy(self)  # The copy shares `_turns`.
        group._round = round
        group._deadline = deadline
        return group

    def all_gather_json(self, text: bytes, topic: str) -> Gathered[bytes]:
        """Send `text` to the scheduler, and block until it answers with the texts of the ranks, by rank.

        The result has only the ranks that the scheduler lists, and its `is_late` comes from the scheduler too. Each
        call advances this topic's turn, which pairs it with the calls of the other ranks. It holds the store's lock
        meanwhile.
        """
        with self._locked():
            self._turns[topic, self._round] += 1
            message = AllGather(
                sequence=0,
                rank=self.rank,
                topic=topic,
                turn=self._turns[topic, self._round],
                round=self._round,
                deadline=self._deadline,
                value=text.decode(),
                timeout=UNTIL_DEADLINE,
            )
            ((answer, frames),) = self._calls.run(f"agreement on {topic}", [Request(SCHEDULER, message)])

        # The answer pairs each rank with the index of the frame that holds its text.
        answer = cast(AllGathered, answer)
        gathered = Gathered({rank: bytes(frames[index]) for rank, index in answer.ranks})
        gathered.is_late = answer.is_late
        return gathered

    def transfer(
        self, data: NDArray | None, sizes: Mapping[int, int], receivers: Collection[int], topic: str
    ) -> dict[int, NDArray]:
        """Send each sender's bytes to `receivers` through the servers, and return the received bytes by sender.

        All workers call this, since it contains all-gathers. A worker that is not in `receivers` gets an empty dict.
        Each parcel is deleted after its download, unless this group belongs to a round of a job that admits joiners.

        `sizes` has the byte count of each sender, and `data` this worker's bytes if it is a sender. The senders take
        turns, so that the servers hold only one parcel at a time.

        Raises:
            PeerLostError: A sender was lost before the servers had all of its bytes.
        """
        # A worker that is still joining may ask after the others have moved on, so the parcel has to stay.
        keeps_parcel = self._admits_joiners and self._round is not None
        sent_topic = f"{topic}, sent"
        received = {}

        with self._locked():
            for sender, size in sizes.items():
                # The parcel is the sender's bytes on the servers. Every rank derives the same unique name for it.
                turn = self._turns[sent_topic, self._round] + 1
                parcel = f"{topic} (from worker {sender}, round {self._round}, call {turn})"
                is_sender = data is not None and sender == self.rank
                if data is not None and is_sender:
                    with self._calls.reporting_progress(f"sending {topic}", size):
                        self._calls.run_in_waves(f"sending {topic}", self._put_requests(parcel, data))

                # The receivers wait here until the upload is complete.
                if not self.all_gather(is_sender, sent_topic).get(sender):
                    text = f"worker {sender} was lost while it sent {topic}"
                    raise PeerLostError(text, role=Role.WORKER.value, rank=sender)

                if self.rank in receivers:
                    received[sender] = self._download(parcel, size, topic)

                # The sender deletes the parcel once all receivers have downloaded it.
                if not keeps_parcel:
                    self.all_gather(None, f"{topic}, received")
                    if is_sender:
                        self._drop(parcel)
        return received

    def post(self, parcel: str, content: Callable[[], NDArray]) -> None:
        """Upload the bytes that `content` returns to the servers, where other workers can `fetch` them.

        This waits for no other worker, and reports its progress on the way. The bytes stay until a parcel of another
        round arrives.
        """
        # Report before making the content, which takes time too.
        self._report(parcel, -1, 0)
        data = content()

        # Each iteration takes the next pieces from this one iterator, and then reports how far it has come.
        requests = self._put_requests(parcel, data)
        with self._locked(), self._calls.reporting_progress(f"sending {parcel}", len(data)):
            for start in range(0, len(data), PIECES_PER_REPORT * PIECE_BYTES):
                self._calls.run_in_waves(f"sending {parcel}", islice(requests, PIECES_PER_REPORT))
                uploaded = min(len(data), start + PIECES_PER_REPORT * PIECE_BYTES)
                self._report(parcel, len(data), uploaded)

    def fetch(self, parcel: str, is_sender_present: Callable[[], bool]) -> NDArray | None:
        """Wait until another worker has posted `parcel`, then download and return its bytes.

        Return None if the sender has gone or stopped making progress, or if a later parcel has replaced this one.
        """
        # The progress report is a parcel of one piece, so server 0 has it.
        message = GetPiece(sequence=0, rank=self.rank, parcel=f"{parcel}, progress", piece=0, optional=True)
        last_report = b""
        deadline = time.monotonic() + self._patience

        # Poll the sender's progress report until the upload is complete. Each new report restarts the timeout.
        while True:
            # The sender is checked before the poll, so that a report that it sent just before leaving is still read.
            may_arrive = is_sender_present() and time.monotonic() < deadline
            with self._locked():
                ((_, frames),) = self._calls.run(f"waiting for {parcel}", [Request(server_address(0), message)])
            report = bytes(frames[0])
            if report and report != last_report:
                last_report = report
                deadline = time.monotonic() + self._patience
                size, uploaded = msgspec.json.decode(report, type=tuple[int, int])
                if uploaded == size:
                    break
            elif not may_arrive:
                return None
            time.sleep(POLL_SECONDS)

        # A ServerError means that a later parcel has replaced this one.
        with self._locked(), contextlib.suppress(ServerError):
            return self._download(parcel, size, parcel)
        return None

    def _report(self, parcel: str, size: int, arrived: int) -> None:
        """Publish that `arrived` of the parcel's `size` bytes are uploaded, as a small parcel that `fetch` polls.

        `size` is -1 while it is unknown. This waits until the server has the report.
        """
        report = np.frombuffer(msgspec.json.encode((size, arrived)), np.uint8)
        with self._locked():
            self._calls.run_in_waves(f"sending {parcel}", self._put_requests(f"{parcel}, progress", report))

    def _pieces(self, size: int) -> Iterator[tuple[int, str, slice]]:
        """Yield the index, the server's address and the byte range of each piece of a parcel of `size` bytes."""
        for index, start in enumerate(range(0, size, PIECE_BYTES)):
            yield index, server_address(index % self._num_servers), slice(start, min(start + PIECE_BYTES, size))

    def _put_requests(self, parcel: str, data: NDArray) -> Iterator[Request]:
        """Yield a `PutPiece` request for each piece of `data`, addressed to the server that holds this piece."""
        for piece, server, byte_range in self._pieces(len(data)):
            message = PutPiece(sequence=0, rank=self.rank, parcel=parcel, piece=piece, round=self._round)
            yield Request(server, message, [data[byte_range].tobytes()], size=byte_range.stop - byte_range.start)

    def _download(self, parcel: str, size: int, topic: str) -> NDArray:
        """Download all pieces of a parcel of `size` bytes into a new uint8 array. `topic` names it in messages."""
        pieces = list(self._pieces(size))
        requests = (
            Request(
                server, GetPiece(sequence=0, rank=self.rank, parcel=parcel, piece=piece), size=span.stop - span.start
            )
            for piece, server, span in pieces
        )

        data = np.empty(size, np.uint8)
        with self._calls.reporting_progress(f"receiving {topic}", size):
            answers = self._calls.in_waves(f"receiving {topic}", requests)
            for (_, _, span), (_, frames) in zip(pieces, answers, strict=True):
                data[span] = np.frombuffer(frames[0], np.uint8)
        return data

    def _drop(self, parcel: str) -> None:
        """Delete a parcel on all servers, and wait for their answers."""
        message = DropParcel(sequence=0, rank=self.rank, parcel=parcel)
        self._calls.run(f"freeing {parcel}", to_all_servers(self._num_servers, message))
