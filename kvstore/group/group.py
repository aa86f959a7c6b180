"""`Group`: ranks that call collectives together, over a store or a process group.

An implementation provides two operations: an all-gather of small values, and a transfer of large ones. All else is
written once, here and in `bindings/torch/communication/differing_tensors.py`.

| implementation | ranks | source |
|---|---|---|
| `SingleProcessGroup` | one | this file |
| `StoreGroup` | the workers of a distributed store | `kvstore/distributed/group.py` |
| `Replica` | the processes that share a model under `LocalSteps` | `bindings/torch/local_steps/replica/group.py` |
| `BaseChannel` | a process group, for the DDP hook and for checkpoints | `bindings/torch/ddp/reduce/channel.py` |

Every rank of a group must make the same calls in the same order. A `topic` names a call in error messages. Over a
store it also keeps different calls apart.
"""

from __future__ import annotations

import json
import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Hashable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from kvstore.errors import CheckpointError
from kvstore.group.mismatch import abridged, is_abridged, late_mismatch_error, mismatch_error
from kvstore.shared_types import SETTINGS_TOPIC, Failure

if TYPE_CHECKING:
    from kvstore.values.dtypes import NDArray

T = TypeVar("T")


class Gathered(dict[int, T]):
    """The result of an all-gather: each rank's value, with the root's first.

    Attributes:
        is_late: the call had completed before this rank made it, so none of the values is its own. There may be no
            values at all. This happens only to a worker that has joined a running job.
    """

    is_late = False

    @property
    def root(self) -> int:
        """The first rank in the result, whose values take precedence: rank 0, unless the job has lost that worker."""
        return next(iter(self))


class Group(ABC):
    """A set of ranks that call collectives together, over a store or a process group. All calls block.

    A subclass implements `all_gather_json` and `transfer`.

    Attributes:
        rank: This process's rank, as the user knows it. The ranks of a group need not be consecutive.
        size: The number of ranks, including any that are lost.
        member: The word for one of its ranks in messages.
        longest_text: The maximum characters of a string in one all-gather, even if JSON has to escape them all.
    """

    rank: int
    size: int
    member = "rank"
    longest_text = 150_000

    @abstractmethod
    def all_gather_json(self, text: bytes, topic: str) -> Gathered[bytes]:
        """All-gather `text`, which is JSON of at most a megabyte, and return each rank's text by rank."""

    @abstractmethod
    def transfer(
        self, data: NDArray | None, sizes: Mapping[int, int], receivers: Collection[int], topic: str
    ) -> dict[int, NDArray]:
        """Send each sender's bytes to all receivers.

        Args:
            data: An array of uint8 on a sender, and None on other ranks.
            sizes: The number of bytes, by sender. No rank is both a sender and a receiver.
            receivers: The ranks that receive.
            topic: The name of the call in error messages.

        Returns:
            On a receiver, the bytes by sender. On other ranks, an empty dictionary.
        """

    def all_gather(self, value: Any, topic: str, kind: Any = Any) -> Gathered[Any]:
        """All-gather `value`, which must fit JSON, and return each rank's value, converted to the type `kind`."""
        # Decode in place, so that the result keeps `is_late`.
        gathered: Gathered[Any] = self.all_gather_json(msgspec.json.encode(value), topic)
        for rank, text in gathered.items():
            gathered[rank] = msgspec.json.decode(text, type=kind)
        return gathered

    def run_on_all_ranks(self, action: Callable[[], Any], topic: str = "a step", context: str = "") -> list[Any]:
        """Call `action` on every rank and return the results, which must fit JSON. If it fails on one, all raise.

        A rank raises its own error if it has one, and otherwise a copy of another rank's. With a `context`, such as
        'the checkpoint was not loaded', the copy is a CheckpointError that begins with it. Calls can be nested, so that
        an error crosses several groups.
        """
        if self.size == 1:
            return [action()]

        # Every rank takes part in one all-gather of (result, failure), so a failing rank leaves nobody waiting.
        try:
            result = action()
        except Exception as error:
            self._report_failure(error, topic)
            raise

        outcomes = self.all_gather([result, None], topic, tuple[Any, Failure | None])
        for rank, (_, failure) in outcomes.items():
            if failure is None:
                continue
            if context:
                raise CheckpointError(f"{context}: {self.member} {rank} failed: {failure.text}")
            raise failure.to_error()
        return [result for result, _ in outcomes.values()]

    def _report_failure(self, error: Exception, topic: str) -> None:
        """Send `error` to the other ranks in the all-gather of `run_on_all_ranks`, and ignore a failure to do so."""
        try:
            self.all_gather([None, Failure.of(error)], topic)
        except Exception:
            return  # The caller raises its own error, which is the more useful one.

    def check_equal(self, value: str, topic: str) -> None:
        """Raise MismatchError on all ranks unless they pass the same text.

        If the texts are JSON objects, the error names the fields that differ. A worker that has joined a running job
        compares its text with the job's, and raises alone.
        """
        # Compare shortened texts first, which are equal only if the whole texts are.
        own_text = abridged(value)
        values = self.all_gather(own_text, topic, str)
        if all(other == own_text for other in values.values()):
            return

        if values.is_late:
            raise late_mismatch_error(topic, self.rank, own_text, values[values.root])

        if any(is_abridged(other) for other in values.values()):
            # The difference may lie in the part that was cut off, and the error has to name it.
            values = self.all_gather(abridged(value, self.longest_text), topic, str)
        raise mismatch_error(topic, values, self.member)

    def check_settings(self, owner: str, settings: Mapping[str, object]) -> None:
        """Raise MismatchError unless all ranks pass the same `settings` for `owner`, a class such as 'LocalSteps'.

        This is a collective: `check_equal` compares the settings as JSON text.

        Workers that join later are checked against these settings too.
        """
        self.check_equal(json.dumps(settings), SETTINGS_TOPIC + owner)

    def broadcast_bytes(self, data: NDArray | None, topic: str) -> NDArray | None:
        """Broadcast the root's array of uint8 and return it, or None if the root has none.

        Sizes and checksums are all-gathered first, so a rank that already has the same bytes receives nothing, and
        returns its own `data`. So does a worker that has joined a running job, if it gets no values.
        """
        summary = None
        if data is not None:
            summary = (len(data), zlib.crc32(data.data))
        summaries = self.all_gather(summary, topic, tuple[int, int] | None)

        # A worker that has joined a running job may get no values, and then keeps its own data.
        if not summaries:
            return data
        root = summaries.root
        if summaries[root] is None:
            return None

        # Every rank has the same summaries, and so finds the same receivers.
        receivers = [rank for rank in summaries if summaries[rank] != summaries[root]]
        if not receivers:
            return data

        # Only a receiver gets bytes from the transfer. The other ranks return their own.
        size, _ = summaries[root]
        outgoing = None
        if self.rank == root:
            outgoing = data
        return self.transfer(outgoing, {root: size}, receivers, topic).get(root, data)

    def gather_bytes(self, data: NDArray, topic: str) -> dict[int, NDArray]:
        """Gather arrays of uint8 on the root, and return them there by rank, without the root's own.

        Other ranks get an empty dictionary.
        """
        sizes = self.all_gather(len(data), topic, int)
        if len(sizes) <= 1:
            return {}

        root = sizes.root
        del sizes[root]
        if self.rank == root:
            return self.transfer(None, sizes, [root], topic)
        return self.transfer(data, sizes, [root], topic)

    def find_hosts(self, host: str) -> list[list[int]]:
        """All-gather each rank's `host` name, and return the ranks of each host, ordered by their lowest rank."""
        return ranks_by_host(self.all_gather(host, "the hosts of the ranks", str))


class SingleProcessGroup(Group):
    """A group with only this process, as rank 0, whose collectives need no communication."""

    rank = 0
    size = 1

    def all_gather_json(self, text: bytes, topic: str) -> Gathered[bytes]:
        """Return `text` as the only value, that of rank 0."""
        return Gathered({self.rank: text})

    def transfer(
        self, data: NDArray | None, sizes: Mapping[int, int], receivers: Collection[int], topic: str
    ) -> dict[int, NDArray]:
        """Return an empty dictionary, since there is no other rank to send to."""
        return {}


def ranks_by_host(host_of_rank: Mapping[int, Hashable]) -> list[list[int]]:
    """Group the ranks by host, ordered by each host's lowest rank. Hosts may differ in size, and interleave."""
    hosts: dict[Hashable, list[int]] = {}
    for rank in sorted(host_of_rank):
        hosts.setdefault(host_of_rank[rank], []).append(rank)
    return list(hosts.values())


def ranks_like_root(digests: Gathered[list[Any]]) -> list[list[int]]:
    """Given each rank's digests of some arrays, return for each array the ranks that already have the root's value."""
    holders = []
    for index, root_digest in enumerate(digests[digests.root]):
        holders.append([rank for rank in digests if digests[rank][index] == root_digest])
    return holders
