"""The coordinator's part in producing the final model. `kvstore/gossip/final.py` is the workers' part.

All workers must get the same final model, bit for bit, whichever process or message is lost on the way.

A worker whose user calls `final_model` sends `Finish`. The coordinator waits until no worker is training any more, or
until half of a caller's timeout has passed. Then it begins an *attempt*: it places each waiting worker in a tree of
fast links (`Gather`). The models are summed on the way up, and their mean is handed down. A worker that has received
the mean sends `Finish` again, now with a hash of it (`Result`). When all waiting workers report the same result, the
coordinator sends `Agreed`, and only then do their users see the model.

If a worker of the tree is lost, or another one calls late, a new attempt follows. A second sum would differ from the
first, which some user may have seen already. So once any worker has a final model, that worker becomes the root, and
hands it down unchanged. Models are summed again only for workers that have trained since.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from kvstore.errors import ConfigError, KVStoreError, PeerLostError
from kvstore.network.messages import Failed
from kvstore.network.messages.gossip import Agreed, Finish, Gather, Result
from kvstore.server.gossip.graph import fast_tree
from kvstore.server.gossip.speeds import MAX_BYTES_PER_SECOND
from kvstore.server.gossip.workers import GossipWorkerSlot
from kvstore.shared_types import Failure, Role

type Answer = tuple[int, Gather | Agreed | Failed]
"""A message, with the rank of the worker to send it to."""


@dataclass
class FinalModelCoordinator:
    """Coordinates the final model: decides when an attempt begins, and when the users get its result.

    Attributes:
        choice: How the final model is made. See `GossipSettings.final`.
        speeds: Returns the matrix of the speeds between some ranks, as `SpeedBook.matrix` does.
        calls: The last `Finish` of each rank that waits for the final model.
        results: The final model that each rank has.
        final: The last final model that users got.
        tree: The place of each rank in the current attempt. It is empty if there is no attempt.
        reached: The ranks that have confirmed their place in the tree.
        attempt: The number of the latest attempt.
        deadline: The time at which the waiting workers continue without those that still train.
    """

    choice: str
    workers: Mapping[int, GossipWorkerSlot]
    speeds: Callable[[Sequence[int]], NDArray[np.float64]] = lambda ranks: np.full((len(ranks),) * 2, np.nan)
    calls: dict[int, Finish] = field(default_factory=dict)
    results: dict[int, Result] = field(default_factory=dict)
    final: Result | None = None
    tree: dict[int, Gather] = field(default_factory=dict)
    reached: set[int] = field(default_factory=set)
    attempt: int = 0
    deadline: float = math.inf

    def finish(self, message: Finish, now: float) -> list[Answer]:
        """Record a `Finish` message: that the worker waits for the final model, and which result it already has.

        A message without a positive timeout does not wait, and is answered immediately with an empty `Agreed`.
        Otherwise there is no answer yet, and the deadline is at most half of its timeout away.
        """
        rank = message.rank
        self.attempt = max(self.attempt, message.attempt)  # An earlier coordinator may have begun that attempt.

        # The message replaces the worker's earlier result, and confirms its place if it names the current attempt.
        self.results.pop(rank, None)
        if message.result is not None:
            self.results[rank] = message.result
        if rank in self.tree and message.attempt == self.tree[rank].attempt:
            self.reached.add(rank)

        if not message.timeout > 0:
            self.calls.pop(rank, None)
            return [(rank, Agreed(sequence=message.sequence))]

        # The first caller starts a new deadline, and later ones can only bring it forward.
        if not self.calls:
            self.deadline = math.inf
        self.calls[rank] = message
        self.deadline = min(self.deadline, now + message.timeout / 2)
        return []

    def extend(self, now: float) -> None:
        """Postpone the deadline for the workers that still train, since the callers' timeouts were restarted.

        It moves to `now` plus half of the callers' shortest timeout, if that is later. Without callers, nothing
        changes.

        A deadline that has already passed stays.
        """
        if self.calls and now < self.deadline:
            self.deadline = max(self.deadline, now + min(call.timeout for call in self.calls.values()) / 2)

    def repeat(self, rank: int) -> list[Answer]:
        """Return the worker's `Gather` message again if it has not confirmed it, since it may have been lost.

        The result is a list with one `(rank, message)` pair, or empty if the rank has confirmed or is not in the tree.
        """
        return [(rank, self.tree[rank])] if rank in self.tree and rank not in self.reached else []

    def leave(self, rank: int) -> None:
        """Forget a worker that is gone or resumes training. If it was in the tree, the attempt is abandoned."""
        self.calls.pop(rank, None)
        self.results.pop(rank, None)
        if rank in self.tree:
            self.tree = {}

    def settle(self, training: bool, now: float) -> list[Answer]:
        """Take the next step towards the final model if it is time, and return the messages to send.

        That step is to begin a new attempt, to hand an existing final model to callers that lack it, or to send
        `Agreed` once all have it. Callers are refused if no worker has that model any more. With `training`, more
        workers may still call, so the step waits for the deadline.
        """
        # An attempt is over once all workers of its tree have the result. While it runs, no other step is taken.
        if all(self._has_result(rank) for rank in self.tree):
            self.tree = {}
        if not self.calls or self.tree:
            return []

        earlier_final = [self.final] if self.final else []
        newest = max([*self.results.values(), *earlier_final], default=None)

        # Callers that have not trained since the newest final model must get that one, and immediately if users have
        # it.
        served = [rank for rank in sorted(self.calls) if newest and self.calls[rank].round <= newest.round]
        if training and now < self.deadline and not (served and newest == self.final):
            return []

        # All callers have trained since the newest final model, if there is one, so a new one is needed.
        if newest is None or not served:
            return self._gather(sorted(self.calls))

        # Users get the model only once all of these callers have it.
        lacking = [rank for rank in served if self.results.get(rank) != newest]
        if not lacking:
            self.final = newest
            return [(rank, Agreed(sequence=self.calls.pop(rank).sequence, result=newest)) for rank in served]

        # Hand the model down from the holder that has the fastest link to the first caller that lacks it.
        holders = sorted(rank for rank, result in self.results.items() if result == newest)
        if not holders:
            text = (
                f"the final model of round {newest.round} is no longer available: all workers that received it have "
                "left or continued training. This worker requested it too late, and a new one would differ"
            )
            return self._refuse(lacking, PeerLostError(text, role=str(Role.WORKER), rank=0, age=0.0))
        nearest = holders[int(self._links([lacking[0], *holders])[0, 1:].argmax())]
        return self._start_attempt([nearest, *lacking], newest.round, result=newest)

    def _has_result(self, rank: int) -> bool:
        """Return whether a worker of the tree has received the attempt's result, or no longer waits for it."""
        gather = self.tree[rank]
        result = self.results.get(rank)
        if rank not in self.calls:
            return True
        return result is not None and (result == gather.result or result.attempt == gather.attempt)

    def _gather(self, waiting: list[int]) -> list[Answer]:
        """Begin an attempt at a new final model from the `waiting` workers' models, and return the messages.

        By `choice`, it is their average, the lowest rank's model, or the one with the lowest loss. If no worker has a
        loss for the last of these, the callers get a `ConfigError`.
        """
        round = max(self.calls[rank].round for rank in waiting)
        if self.choice == "average":
            return self._start_attempt(waiting, round, sums=True)

        losses = {
            rank: loss for rank in waiting if (loss := self.workers[rank].loss) is not None and math.isfinite(loss)
        }
        if self.choice == "best" and not losses:
            text = "final=best requires the loss of each model: pass `loss` to pushpull"
            return self._refuse(waiting, ConfigError(text))

        chosen = waiting[0] if self.choice == "any" else min(losses, key=lambda rank: (losses[rank], rank))
        return self._start_attempt([chosen, *(rank for rank in waiting if rank != chosen)], round)

    def _start_attempt(
        self, ranks: Sequence[int], round: int, sums: bool = False, result: Result | None = None
    ) -> list[Answer]:
        """Begin the next attempt: arrange `ranks` in a tree of fast links, and return a `Gather` message for each.

        The first rank is the root. With `sums`, the models are summed up the tree. Otherwise the root hands down its
        own model, or the existing final model `result`. `round` is the round of the final model.
        """
        self.attempt += 1
        self.reached.clear()

        peers = [self.workers[rank].peer for rank in ranks]
        parents = fast_tree(self._links(ranks))
        self.tree = {
            rank: Gather(
                attempt=self.attempt,
                round=round,
                sums=sums,
                result=result,
                undo=self.workers[rank].undo,
                parent=peers[parents[place]] if place else None,
                children=[peers[child] for child, parent in parents.items() if parent == place],
            )
            for place, rank in enumerate(ranks)
        }
        return list(self.tree.items())

    def _links(self, ranks: Sequence[int]) -> NDArray[np.float64]:
        """Return the matrix of the speeds between `ranks`, with assumed speeds for the unmeasured links.

        An unmeasured link counts as slow, unless a worker chose it for its first model, which makes it count as the
        fastest.
        """
        speeds = self.speeds(ranks)
        assumed = np.ones_like(speeds)
        for place, rank in enumerate(ranks):
            nearest = self.calls[rank].nearest if rank in self.calls else None
            if nearest is not None and nearest in ranks:
                assumed[place, ranks.index(nearest)] = MAX_BYTES_PER_SECOND
        return np.where(np.isnan(speeds), np.maximum(assumed, assumed.T), speeds)

    def _refuse(self, ranks: Sequence[int], error: KVStoreError) -> list[Answer]:
        """End the calls of `ranks`, and return a `Failed` reply with `error` for each."""
        failure = Failure.of(error)
        return [(rank, Failed(sequence=self.calls.pop(rank).sequence, failure=failure)) for rank in ranks]
