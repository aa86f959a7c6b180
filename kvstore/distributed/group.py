"""`StoreGroup`: the workers of a distributed store as a `Group`.

An all-gather is one round trip to the scheduler, which decides whom to wait for (`server/scheduler/collective.py`).
Transfers pass through the servers' mailboxes (`server/shard/mailbox.py`).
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
from kvstore.distributed.calls import Calls
from kvstore.distributed.operation import UNTIL_DEADLINE, Request
from kvstore.distributed.settings import to_all_servers
from kvstore.errors import PeerLostError, ServerError
from kvstore.group.group import Gathered, Group
from kvstore.network.messages import AllGather, AllGathered, DropParcel, GetPiece, PutPiece
from kvstore.runtime.state_machine import SCHEDULER, server_address
from kvstore.shared_types import Role
from kvstore.values.dtypes import NDArray

PIECE_BYTES = 2**20
POSTED_PIECES = 16
"""`post` reports its progress after so many pieces."""
POLL_SECONDS = 0.05
FETCH_PATIENCE = 60.0
"""Seconds for which `fetch` waits for the sender's next report, at most half of the store's timeout."""


class StoreGroup(Group):
    """`KVStore.group`, or the result of `KVStore.group_at_round`."""

    member = "worker"

    def __init__(
        self,
        calls: Calls,
        config: Config,
        rank: int,
        locked: Callable[[], contextlib.AbstractContextManager[None]],
        admits_joiners: bool,
    ) -> None:
        """`locked` takes the store's lock. `admits_joiners`: workers may join the running job."""
        self.rank = rank
        self.size = config.num_workers
        self._calls = calls
        self._num_servers = config.num_servers
        self._patience = min(FETCH_PATIENCE, config.timeout / 2)
        self._locked = locked
        self._admits_joiners = admits_joiners
        self._round: int | None = None
        self._deadline: float | None = None
        self._turns: Counter[tuple[str, int | None]] = Counter()
        """The number of all-gathers so far, by topic and round. It pairs up the calls of different ranks."""

    def at_round(self, round: int | None, deadline: float | None) -> StoreGroup:
        group = copy.copy(self)  # shares the turns
        group._round = round
        group._deadline = deadline
        return group

    def all_gather_json(self, text: bytes, topic: str) -> Gathered[bytes]:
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
        answer = cast(AllGathered, answer)
        gathered = Gathered({rank: bytes(frames[index]) for rank, index in answer.ranks})
        gathered.is_late = answer.is_late
        return gathered

    def transfer(
        self, data: NDArray | None, sizes: Mapping[int, int], receivers: Collection[int], topic: str
    ) -> dict[int, NDArray]:
        """The senders take turns, so that the servers hold only one parcel at a time.

        Raises:
            PeerLostError: a sender was lost before the servers had all of its bytes.
        """
        # A worker that is still joining may ask after the others have moved on, so the parcel has to stay.
        keeps_parcel = self._admits_joiners and self._round is not None
        sent_topic = f"{topic}, sent"
        received = {}
        with self._locked():
            for sender, size in sizes.items():
                turn = self._turns[sent_topic, self._round] + 1
                parcel = f"{topic} (from worker {sender}, round {self._round}, call {turn})"
                is_sender = data is not None and sender == self.rank
                if data is not None and is_sender:
                    with self._calls.showing(f"sending {topic}", size):
                        self._calls.run_in_waves(f"sending {topic}", self._put_requests(parcel, data))
                if not self.all_gather(is_sender, sent_topic).get(sender):
                    text = f"worker {sender} was lost while it sent {topic}"
                    raise PeerLostError(text, role=Role.WORKER.value, rank=sender)
                if self.rank in receivers:
                    received[sender] = self._download(parcel, size, topic)
                if not keeps_parcel:
                    self.all_gather(None, f"{topic}, received")
                    if is_sender:
                        self._drop(parcel)
        return received

    def post(self, parcel: str, content: Callable[[], NDArray]) -> None:
        """Leave bytes on the servers for `fetch`, until a parcel of another round arrives. It waits for no worker."""
        self._report(parcel, -1, 0)  # making the content takes time too
        data = content()
        requests = self._put_requests(parcel, data)
        with self._locked(), self._calls.showing(f"sending {parcel}", len(data)):
            for start in range(0, len(data), POSTED_PIECES * PIECE_BYTES):
                self._calls.run_in_waves(f"sending {parcel}", islice(requests, POSTED_PIECES))
                self._report(parcel, len(data), min(len(data), start + POSTED_PIECES * PIECE_BYTES))

    def fetch(self, parcel: str, is_sender_present: Callable[[], bool]) -> NDArray | None:
        """Return the bytes of another worker's `post`. None: that worker has gone, or makes no progress with it."""
        message = GetPiece(sequence=0, rank=self.rank, parcel=f"{parcel}, progress", piece=0, optional=True)
        last_report = b""
        deadline = time.monotonic() + self._patience
        while True:
            may_come = is_sender_present() and time.monotonic() < deadline
            with self._locked():
                ((_, frames),) = self._calls.run(f"waiting for {parcel}", [Request(server_address(0), message)])
            report = bytes(frames[0])
            if report and report != last_report:
                last_report = report
                deadline = time.monotonic() + self._patience
                size, arrived = msgspec.json.decode(report, type=tuple[int, int])
                if arrived == size:
                    break
            elif not may_come:
                return None
            time.sleep(POLL_SECONDS)
        with self._locked(), contextlib.suppress(ServerError):  # a later parcel has taken its place
            return self._download(parcel, size, parcel)
        return None

    def _report(self, parcel: str, size: int, arrived: int) -> None:
        report = np.frombuffer(msgspec.json.encode((size, arrived)), np.uint8)
        with self._locked():
            self._calls.run_in_waves(f"sending {parcel}", self._put_requests(f"{parcel}, progress", report))

    def _pieces(self, size: int) -> Iterator[tuple[int, str, slice]]:
        """Yield the number, the server and the bytes of each piece of a parcel."""
        for piece, start in enumerate(range(0, size, PIECE_BYTES)):
            yield piece, server_address(piece % self._num_servers), slice(start, min(start + PIECE_BYTES, size))

    def _put_requests(self, parcel: str, data: NDArray) -> Iterator[Request]:
        for piece, server, part in self._pieces(len(data)):
            message = PutPiece(sequence=0, rank=self.rank, parcel=parcel, piece=piece, round=self._round)
            yield Request(server, message, [data[part].tobytes()], size=part.stop - part.start)

    def _download(self, parcel: str, size: int, topic: str) -> NDArray:
        pieces = list(self._pieces(size))
        requests = (
            Request(
                server, GetPiece(sequence=0, rank=self.rank, parcel=parcel, piece=piece), size=part.stop - part.start
            )
            for piece, server, part in pieces
        )
        data = np.empty(size, np.uint8)
        with self._calls.showing(f"receiving {topic}", size):
            answers = self._calls.in_waves(f"receiving {topic}", requests)
            for (_, _, part), (_, frames) in zip(pieces, answers, strict=True):
                data[part] = np.frombuffer(frames[0], np.uint8)
        return data

    def _drop(self, parcel: str) -> None:
        message = DropParcel(sequence=0, rank=self.rank, parcel=parcel)
        self._calls.run(f"freeing {parcel}", to_all_servers(self._num_servers, message))
