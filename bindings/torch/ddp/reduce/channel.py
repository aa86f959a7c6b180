"""The all-reduce's network interface, all-to-all exchanges of bytes, and its implementation with collectives."""

from __future__ import annotations

import itertools
import math
import struct
import time
from abc import abstractmethod
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Any, ClassVar

import numpy as np

import torch
import torch.distributed as dist
from kvstore.errors import OperationTimeoutError, PayloadError, PeerLostError
from kvstore.group.group import Gathered, Group
from kvstore.values.dtypes import NDArray
from torch import Tensor

type Steps[T] = Generator[Future[Any] | None, None, T]
"""A generator that yields before each wait for other ranks, and finally returns its result.

It yields a future that is done when the wait is over, or None if there is no such future.
"""

PIECE_BYTES = 2**24
"""A transfer is sent in pieces of this size, because a collective's timeout ignores any progress within it."""

_PROBES = 3
"""The number of exchanges that are timed to measure the round trip."""
_LENGTH = struct.Struct("<I")
_SHORT_TEXT_BYTES = 256
"""A text of up to this many bytes is all-gathered in a single round trip."""
_MAX_TEXT_BYTES = 2**26
"""The largest text that `all_gather_json` accepts from a rank."""
_MIN_SEGMENT_ELEMENTS = 2**19
"""The minimum size of a segment, in elements."""
_SEGMENT_PER_SECOND = 2e8
"""The elements of a segment for each second of round-trip time.

With collectives, each segment costs about two round trips. So it has at least as many elements as one core encodes and
decodes in that time.
"""


def finish[T](steps: Steps[T]) -> T:
    """Run a `Steps` generator to its end, blocking in each wait, and return its result."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        result: T = end.value
        return result


class BaseChannel(Group):
    """Exchanges messages, which are 1-d byte tensors, among its ranks, and builds a `Group`'s collectives on that.

    A channel numbers its ranks from 0. `ranks` are their numbers in the user's process group, which error messages use.
    It defaults to the channel's own numbers.
    """

    longest_text = _MAX_TEXT_BYTES // 8

    ordered: ClassVar[bool]
    """Whether all ranks have to take the steps of their exchanges in the same order."""

    def __init__(self, rank: int, size: int, ranks: Sequence[int] | None = None) -> None:
        """Set the channel's rank and size, and start its tags and `bytes_sent` at 0.

        `name` is this rank's number in `ranks`, for error messages.
        """
        self.rank = rank
        self.size = size
        self.ranks = ranks or range(size)
        self.name = self.ranks[rank]
        self.bytes_sent = 0
        self._tags = itertools.count()

    def tag(self) -> int:
        """Return a new number that identifies a later exchange. All ranks must take tags in the same order."""
        return next(self._tags)

    @abstractmethod
    def exchange(
        self, tag: int, messages: Sequence[Tensor], sizes: Sequence[int] | None, most: int
    ) -> Steps[list[Tensor]]:
        """Send `messages[r]` to each rank r, and return the message that each rank has sent to this one.

        The received messages are on the same device as the sent ones.

        Args:
            tag: Identifies the exchange. It comes from `tag`.
            messages: One message for each rank, including this one.
            sizes: The sizes of the messages to receive, if all ranks know theirs.
            most: The largest valid message size, in bytes.

        Raises:
            PeerLostError, OperationTimeoutError: Another rank has ended, or does not take part.
            PayloadError: A message is too large.
        """

    def exchange_numbers(self, numbers: Sequence[Sequence[int]]) -> Steps[list[list[int]]]:
        """Send the int32 values `numbers[r]` to each rank r, and return the values received from each rank.

        All rows must be equally long on all ranks. This takes the next tag.
        """
        rows = torch.tensor(numbers, dtype=torch.int32).view(torch.uint8)
        received = yield from self.exchange(self.tag(), rows.unbind(), [rows.shape[1]] * len(rows), rows.shape[1])
        by_rank: list[list[int]] = torch.stack(received).view(torch.int32).tolist()
        return by_rank

    def all_gather_numbers(self, numbers: Sequence[int]) -> list[list[int]]:
        """Return every rank's list of int32 numbers. This blocks, and raises the errors of `exchange`."""
        return finish(self.exchange_numbers([numbers] * self.size))

    def all_gather_json(self, text: bytes, topic: str) -> Gathered[bytes]:
        """All-gather a byte string, and return the strings by rank. Raises PayloadError above `_MAX_TEXT_BYTES`.

        The beginning of a text is sent together with its length, so short texts take only one round trip.
        """
        beginning = text[:_SHORT_TEXT_BYTES]
        rest = text[_SHORT_TEXT_BYTES:]
        messages = self._all_gather_padded(_LENGTH.pack(len(text)) + beginning, _LENGTH.size + _SHORT_TEXT_BYTES)
        lengths = [_LENGTH.unpack_from(message)[0] for message in messages]
        texts = [message[_LENGTH.size :] for message in messages]

        # All ranks know all lengths, so they agree on whether a second all-gather is needed for the rest.
        longest = max(lengths)
        if longest > _MAX_TEXT_BYTES:
            raise too_large(self.ranks[lengths.index(longest)], longest, _MAX_TEXT_BYTES)
        if longest > _SHORT_TEXT_BYTES:
            for rank, message in enumerate(self._all_gather_padded(rest, longest - _SHORT_TEXT_BYTES)):
                texts[rank] += message

        return Gathered({rank: texts[rank][:length] for rank, length in enumerate(lengths)})

    def _all_gather_padded(self, data: bytes, size: int) -> list[bytes]:
        """Pad `data` with spaces to `size` bytes, and return every rank's padded bytes."""
        message = torch.frombuffer(bytearray(data.ljust(size)), dtype=torch.uint8)
        return [other.numpy().tobytes() for other in self._all_gather_tensor(message)]

    def _all_gather_tensor(self, message: Tensor) -> list[Tensor]:
        """Return every rank's message. All messages must have the same size, and are in host memory."""
        return finish(self.exchange(self.tag(), [message] * self.size, [len(message)] * self.size, len(message)))

    def transfer(
        self, data: NDArray | None, sizes: Mapping[int, int], receivers: Collection[int], topic: str
    ) -> dict[int, NDArray]:
        """Send the senders' bytes to the `receivers` in pieces. Return the bytes by sender, or {} on other ranks.

        `sizes` has the length of each sender's `data`. Every rank takes part in every piece, so that none runs into the
        timeout of its next collective meanwhile.
        """
        received: dict[int, NDArray] = {}
        if self.rank in receivers:
            received = {sender: np.empty(size, np.uint8) for sender, size in sizes.items()}

        nothing = torch.empty(0, dtype=torch.uint8, device="cpu")
        for start in range(0, max(sizes.values()), PIECE_BYTES):
            piece = slice(start, start + PIECE_BYTES)
            messages = [nothing] * self.size
            if data is not None:
                outgoing = torch.from_numpy(data[piece])
                for receiver in receivers:
                    messages[receiver] = outgoing

            # Only a receiver expects any bytes. A sender whose data has ended sends an empty piece.
            expected = [0] * self.size
            for sender, buffer in received.items():
                expected[sender] = len(buffer[piece])

            arrived = finish(self.exchange(self.tag(), messages, expected, PIECE_BYTES))
            for sender, buffer in received.items():
                buffer[piece] = arrived[sender].numpy()
        return received

    @abstractmethod
    def segment_elements(self) -> float:
        """Return the number of elements in a segment, the unit in which encoding overlaps with the transfer.

        The size does not affect the results.
        """

    @abstractmethod
    def close(self) -> None:
        """Release the connections, so that ranks that still wait for this one fail too. A process group stays open."""


class CollectiveChannel(BaseChannel):
    """A channel that exchanges messages through the collectives of a c10d backend or a process group.

    Messages are sent from `device`, which defaults to the CPU.
    """

    ordered = True

    def __init__(self, backend: Any, device: torch.device | None = None, ranks: Sequence[int] | None = None) -> None:
        """Take the rank and size from `backend`, without communicating. The round trip is measured on first use."""
        super().__init__(backend.rank(), backend.size(), ranks)
        self.backend = backend
        self.device = device or torch.device("cpu")
        self._round_trip = 0.0

    def exchange(
        self, tag: int, messages: Sequence[Tensor], sizes: Sequence[int] | None, most: int
    ) -> Steps[list[Tensor]]:
        """Exchange the messages in one all-to-all, and yield once while it is in flight. `tag` is unused.

        If `sizes` is None, the sizes are first exchanged, and one above `most` raises PayloadError.
        """
        if sizes is None:
            sizes = [size for (size,) in (yield from self.exchange_numbers([[len(message)] for message in messages]))]
            for rank, size in enumerate(sizes):
                if not 0 <= size <= most:
                    raise too_large(self.ranks[rank], size, most)

        wait = self._start(messages, sizes)
        yield None
        return wait()

    def all_to_all(self, sent: Tensor, sending: Sequence[int], receiving: Sequence[int]) -> Callable[[], Tensor]:
        """Start an all-to-all of the bytes in `sent`, split by rank into the sizes `sending` and `receiving`.

        The bytes for other ranks are added to `bytes_sent`. Return a function that waits for the received bytes, and
        returns them as one tensor on `device`.
        """
        received = torch.empty(sum(receiving), dtype=torch.uint8, device=self.device)
        self.bytes_sent += sent.numel() - sending[self.rank]
        with translating_errors(self.name):
            work = self.backend.alltoall_base(
                received, sent.to(self.device), receiving, sending, dist.AllToAllOptions()
            )

        def wait() -> Tensor:
            """Block until the all-to-all has ended, and return the received bytes.

            Raises the errors of `translating_errors`.
            """
            with translating_errors(self.name):
                work.wait()
            return received

        return wait

    def round_trip(self) -> float:
        """Measure, store and return the round-trip time in seconds. This is a collective.

        Each rank takes its fastest of a few tiny exchanges, and all ranks use the largest of these times.
        """
        best = math.inf
        for _ in range(_PROBES):
            start = time.perf_counter()
            self.all_gather_numbers([0])
            best = min(best, time.perf_counter() - start)

        # The time is sent as an int32 of microseconds, so cap it at a minute.
        microseconds = self.all_gather_numbers([int(min(best, 60) * 1e6)])
        self._round_trip = max(rank_time for (rank_time,) in microseconds) / 1e6
        return self._round_trip

    def segment_elements(self) -> float:
        """Return a segment size in proportion to the round-trip time, but at least `_MIN_SEGMENT_ELEMENTS`.

        The first call measures that time, as a collective.
        """
        return max(_SEGMENT_PER_SECOND * (self._round_trip or self.round_trip()), _MIN_SEGMENT_ELEMENTS)

    def close(self) -> None:
        """Drop the backend. If it is a bare backend on a device, such as NCCL's, abort it."""
        backend = self.backend
        self.backend = None
        if self.device.type != "cpu" and not isinstance(backend, dist.ProcessGroup | None):
            backend.abort()

    def _start(self, messages: Sequence[Tensor], sizes: Sequence[int]) -> Callable[[], list[Tensor]]:
        """Start the all-to-all of `messages`, and return a function that waits for the message from each rank.

        This rank's message to itself is not sent, but returned as it is. A channel of one rank runs no collective.
        """
        own_message = messages[self.rank]
        if self.size == 1:
            return lambda: [own_message]

        # This rank's message to itself is not sent.
        sending = [message.numel() for message in messages]
        receiving = list(sizes)
        sending[self.rank] = receiving[self.rank] = 0
        wait_for_bytes = self.all_to_all(
            torch.cat([*messages[: self.rank], *messages[self.rank + 1 :]]), sending, receiving
        )

        def wait() -> list[Tensor]:
            """Wait for the all-to-all, and return its bytes split by sender, with this rank's own message in place."""
            parts = list(wait_for_bytes().to(own_message.device).split(receiving))
            parts[self.rank] = own_message
            return parts

        return wait


def timed_out(rank: int, detail: str) -> OperationTimeoutError:
    """Return the error for a rank that has timed out in the all-reduce."""
    return OperationTimeoutError(
        f"rank {rank} timed out in the all-reduce of gradients: another rank hangs, or makes fewer backward passes. "
        f"If it is merely slow, raise the process group's timeout. {detail}"
    )


def lost_connection(rank: int, detail: str) -> PeerLostError:
    """Return the error for a rank that has lost its connection to another rank in the all-reduce."""
    return PeerLostError(
        f"rank {rank} lost the connection to another rank in the all-reduce of gradients: see that rank's output for "
        f"the cause, and restart the job. {detail}"
    )


def too_large(rank: int, size: int, most: int) -> PayloadError:
    """Return the error for a rank that announces a message of more than `most` bytes."""
    return PayloadError(f"rank {rank} announces {size} bytes, but the maximum is {most}", rank=rank)


@contextmanager
def translating_errors(rank: int) -> Iterator[None]:
    """Convert a collective's RuntimeError in the block to OperationTimeoutError or PeerLostError.

    The first is raised if the message mentions a timeout, and the second in all other cases.
    """
    try:
        yield
    except RuntimeError as error:
        detail = f"PyTorch reported: {error}"
        if "timed out" in detail.lower() or "timeout" in detail.lower():
            raise timed_out(rank, detail) from error
        raise lost_connection(rank, detail) from error


def uses_nccl(group: Any, device: torch.device) -> bool:
    """Return whether the process group sends tensors of this device through NCCL."""
    return f"{device.type}:nccl" in dist.get_backend_config(group).split(",")


def sending_device(group: Any, device: torch.device) -> torch.device:
    """Return the device from which the group can send data: `device`, else the CPU, else the group's own device.

    A model may be on the CPU even though the group has only NCCL, because it is offloaded or training has ended.
    """
    # The configuration lists a backend for each device type, as in "cpu:gloo,cuda:nccl".
    device_types = [backend.partition(":")[0] for backend in dist.get_backend_config(group).split(",")]
    if device.type in device_types:
        return device
    if "cpu" in device_types:
        return torch.device("cpu")
    bound: torch.device | None = group.bound_device_id
    return bound or torch.device(device_types[0], torch.get_device_module(device_types[0]).current_device())
