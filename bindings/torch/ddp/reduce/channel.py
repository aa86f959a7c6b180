"""What the all-reduce needs of the network, all-to-all exchanges of bytes, and the collectives that provide them."""

from __future__ import annotations

import itertools
import math
import struct
import time
from abc import abstractmethod
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Any, ClassVar, TypeAlias, TypeVar

import numpy as np

import torch
import torch.distributed as dist
from kvstore.errors import OperationTimeoutError, PayloadError, PeerLostError
from kvstore.group.group import Gathered, Group
from kvstore.values.dtypes import NDArray
from torch import Tensor

T = TypeVar("T")
Steps: TypeAlias = Generator[Future[Any] | None, None, T]
"""Work that yields before each wait for other ranks: a future that is done when the wait is over, if there is one."""

PIECE_BYTES = 2**24
"""A transfer is sent in pieces of this size, because a collective's timeout covers all of it, however it progresses."""

_PROBES = 3
_LENGTH = struct.Struct("<I")
_SHORT_TEXT_BYTES = 256
_MOST_TEXT_BYTES = 2**26
_LEAST_SEGMENT = 2**19
_SEGMENT_PER_SECOND = 2e8
"""With collectives, each segment costs about two round trips. So it has at least the elements that one core encodes
and decodes in that time."""


def finish(steps: Steps[T]) -> T:
    """Run the steps to their end, blocking in each wait."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        result: T = end.value
        return result


class BaseChannel(Group):
    """Exchanges messages, 1-d tensors of bytes, among all its ranks. The collectives of a `Group` are built on that.

    A channel numbers its ranks from 0. `ranks` are their numbers in the user's process group, by which the errors of
    an exchange name them; None if these are the same.
    """

    longest_text = _MOST_TEXT_BYTES // 8

    ordered: ClassVar[bool]
    """Whether all ranks have to take the steps of their exchanges in the same order."""

    def __init__(self, rank: int, size: int, ranks: Sequence[int] | None = None) -> None:
        self.rank = rank
        self.size = size
        self.ranks = ranks or range(size)
        self.name = self.ranks[rank]
        self.bytes_sent = 0
        self._tags = itertools.count()

    def tag(self) -> int:
        """Return the name of a later exchange. All ranks ask for tags in the same order."""
        return next(self._tags)

    @abstractmethod
    def exchange(
        self, tag: int, messages: Sequence[Tensor], sizes: Sequence[int] | None, most: int
    ) -> Steps[list[Tensor]]:
        """Send `messages[r]` to each rank r. Return all ranks' messages for this one, on the device of those sent.

        Args:
            sizes: of the messages to receive, if all ranks know theirs.
            most: the largest size that is valid.

        Raises:
            PeerLostError, OperationTimeoutError: another rank has ended, or does not take part.
            PayloadError: a message is too large.
        """

    def exchange_numbers(self, numbers: Sequence[Sequence[int]]) -> Steps[list[list[int]]]:
        """As `exchange` with the next tag, for integers of 32 bits: equally many to and from each rank."""
        rows = torch.tensor(numbers, dtype=torch.int32).view(torch.uint8)
        received = yield from self.exchange(self.tag(), rows.unbind(), [rows.shape[1]] * len(rows), rows.shape[1])
        found: list[list[int]] = torch.stack(received).view(torch.int32).tolist()
        return found

    def all_gather_numbers(self, numbers: Sequence[int]) -> list[list[int]]:
        """Return the numbers of each rank. Blocks, and raises as `exchange`."""
        return finish(self.exchange_numbers([numbers] * self.size))

    def all_gather_json(self, text: bytes, topic: str) -> Gathered[bytes]:
        """A text's beginning is sent together with its length, so short texts take only one round trip."""
        beginning = text[:_SHORT_TEXT_BYTES]
        rest = text[_SHORT_TEXT_BYTES:]
        messages = self._all_gather_padded(_LENGTH.pack(len(text)) + beginning, _LENGTH.size + _SHORT_TEXT_BYTES)
        lengths = [_LENGTH.unpack_from(message)[0] for message in messages]
        texts = [message[_LENGTH.size :] for message in messages]
        longest = max(lengths)
        if longest > _MOST_TEXT_BYTES:
            raise too_large(self.ranks[lengths.index(longest)], longest, _MOST_TEXT_BYTES)
        if longest > _SHORT_TEXT_BYTES:
            for rank, message in enumerate(self._all_gather_padded(rest, longest - _SHORT_TEXT_BYTES)):
                texts[rank] += message
        return Gathered({rank: texts[rank][:length] for rank, length in enumerate(lengths)})

    def _all_gather_padded(self, data: bytes, size: int) -> list[bytes]:
        message = torch.frombuffer(bytearray(data.ljust(size)), dtype=torch.uint8)
        return [other.numpy().tobytes() for other in self._all_gather_tensor(message)]

    def _all_gather_tensor(self, message: Tensor) -> list[Tensor]:
        """Return each rank's message. All have the same size, and are in host memory."""
        return finish(self.exchange(self.tag(), [message] * self.size, [len(message)] * self.size, len(message)))

    def transfer(
        self, data: NDArray | None, sizes: Mapping[int, int], receivers: Collection[int], topic: str
    ) -> dict[int, NDArray]:
        """Every rank takes part in every piece, so none runs into the timeout of its next collective meanwhile."""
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
            expected = [0] * self.size
            for sender, buffer in received.items():
                expected[sender] = len(buffer[piece])
            arrived = finish(self.exchange(self.tag(), messages, expected, PIECE_BYTES))
            for sender, buffer in received.items():
                buffer[piece] = arrived[sender].numpy()
        return received

    @abstractmethod
    def segment_elements(self) -> float:
        """Return the size of the segments by which encoding overlaps with the transfer. It does not affect results."""

    @abstractmethod
    def close(self) -> None:
        """Release the connections, so that ranks that still wait for this one fail too. A group stays open."""


class Channel(BaseChannel):
    """Exchanges messages by the collectives of a c10d backend or a process group.

    Messages are sent from `device`; None is the host.
    """

    ordered = True

    def __init__(self, backend: Any, device: torch.device | None = None, ranks: Sequence[int] | None = None) -> None:
        super().__init__(backend.rank(), backend.size(), ranks)
        self.backend = backend
        self.device = device or torch.device("cpu")
        self._round_trip = 0.0

    def exchange(
        self, tag: int, messages: Sequence[Tensor], sizes: Sequence[int] | None, most: int
    ) -> Steps[list[Tensor]]:
        if sizes is None:
            sizes = [size for (size,) in (yield from self.exchange_numbers([[len(own)] for own in messages]))]
            for rank, size in enumerate(sizes):
                if not 0 <= size <= most:
                    raise too_large(self.ranks[rank], size, most)
        wait = self._start(messages, sizes)
        yield None
        return wait()

    def all_to_all(self, sent: Tensor, sending: Sequence[int], receiving: Sequence[int]) -> Callable[[], Tensor]:
        """Begin to send so many bytes to each rank. Return a function that waits for the bytes of all, on `device`."""
        received = torch.empty(sum(receiving), dtype=torch.uint8, device=self.device)
        self.bytes_sent += sent.numel() - sending[self.rank]
        with reporting(self.name):
            work = self.backend.alltoall_base(
                received, sent.to(self.device), receiving, sending, dist.AllToAllOptions()
            )

        def wait() -> Tensor:
            with reporting(self.name):
                work.wait()
            return received

        return wait

    def round_trip(self) -> float:
        """Measure the seconds that a tiny exchange takes at best: one figure, which all ranks agree on."""
        best = math.inf
        for _ in range(_PROBES):
            start = time.perf_counter()
            self.all_gather_numbers([0])
            best = min(best, time.perf_counter() - start)
        microseconds = self.all_gather_numbers([int(min(best, 60) * 1e6)])
        self._round_trip = max(own for (own,) in microseconds) / 1e6
        return self._round_trip

    def segment_elements(self) -> float:
        return max(_SEGMENT_PER_SECOND * (self._round_trip or self.round_trip()), _LEAST_SEGMENT)

    def close(self) -> None:
        backend = self.backend
        self.backend = None
        if self.device.type != "cpu" and not isinstance(backend, dist.ProcessGroup | None):
            backend.abort()

    def _start(self, messages: Sequence[Tensor], sizes: Sequence[int]) -> Callable[[], list[Tensor]]:
        """Issue the collective, and return a function that waits for its result."""
        own = messages[self.rank]
        if self.size == 1:
            return lambda: [own]
        # This rank's message for itself stays where it is.
        sending = [message.numel() for message in messages]
        receiving = list(sizes)
        sending[self.rank] = receiving[self.rank] = 0
        arrived = self.all_to_all(torch.cat([*messages[: self.rank], *messages[self.rank + 1 :]]), sending, receiving)

        def wait() -> list[Tensor]:
            parts = list(arrived().to(own.device).split(receiving))
            parts[self.rank] = own
            return parts

        return wait


def timed_out(rank: int, detail: str) -> OperationTimeoutError:
    return OperationTimeoutError(
        f"rank {rank} timed out in the all-reduce of gradients: another rank hangs, or makes fewer backward passes. "
        f"If it is merely slow, raise the process group's timeout. {detail}"
    )


def lost_connection(rank: int, detail: str) -> PeerLostError:
    return PeerLostError(
        f"rank {rank} lost the connection to another rank in the all-reduce of gradients: see that rank's output for "
        f"the cause, and restart the job. {detail}"
    )


def too_large(rank: int, size: int, most: int) -> PayloadError:
    return PayloadError(f"rank {rank} announces {size} bytes, but the maximum is {most}", rank=rank)


@contextmanager
def reporting(rank: int) -> Iterator[None]:
    """Turn the error of a collective into OperationTimeoutError or PeerLostError."""
    try:
        yield
    except RuntimeError as error:
        detail = f"PyTorch reported: {error}"
        if "timed out" in detail.lower() or "timeout" in detail.lower():
            raise timed_out(rank, detail) from error
        raise lost_connection(rank, detail) from error


def uses_nccl(group: Any, device: torch.device) -> bool:
    """Whether the group sends tensors of this device by NCCL."""
    return f"{device.type}:nccl" in dist.get_backend_config(group).split(",")


def sending_device(group: Any, device: torch.device) -> torch.device:
    """Return where the group takes the bytes of tensors on `device`: there, on the CPU, or else on its own device.

    A model may be on the CPU although the group has only NCCL: it is offloaded, or training has ended.
    """
    device_types = [backend.partition(":")[0] for backend in dist.get_backend_config(group).split(",")]
    if device.type in device_types:
        return device
    if "cpu" in device_types:
        return torch.device("cpu")
    bound: torch.device | None = group.bound_device_id
    return bound or torch.device(device_types[0], torch.get_device_module(device_types[0]).current_device())
