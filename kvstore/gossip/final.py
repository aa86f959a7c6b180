"""A worker's part in making the final model, which all workers get. `server/gossip/gather.py` is the coordinator's.

The coordinator gives the worker a place in a tree (`Gather`). The worker fetches the sums of its children, adds its own
model, and holds the total ready for its parent. Then it fetches the final model from the parent, and holds that ready
for its children. The root makes the final model by dividing its sum. If no mean is wanted, or the root already has a
final model, only the way down is used. Models are sent only on request, and requests are repeated if a message is lost.
Each tree is one numbered *attempt*. If a worker is lost, the coordinator begins another.

The worker stores the final model beside its own until `Agreed` says that all waiting workers have the same one. So an
attempt that fails halfway destroys nothing, even if the coordinator is lost.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np

from kvstore.config import Config
from kvstore.errors import ProtocolError
from kvstore.gossip.model import GossipCall, LocalModel, Values, is_finite, model_from
from kvstore.gossip.peers import PeerConnections
from kvstore.network.messages.gossip import Agreed, Fetch, Finish, Gather, Model, Peer, Result
from kvstore.runtime.state_machine import SCHEDULER, Action, Send
from kvstore.shared_types import Frame, Key
from kvstore.values.dtypes import NDArray, as_bytes_view


@dataclass
class _Tree:
    """This worker's place in the tree of one attempt, and its progress in that attempt.

    `asked_at` is the time of its last `Fetch`, and `has_model` says whether it has the attempt's final model.
    """

    gather: Gather
    asked_at: float
    models: int = 0
    sums: dict[Key, NDArray] = field(default_factory=dict)
    """The float64 sums of `models` models: this worker's, and those of the subtrees that have answered."""
    missing: set[int] = field(default_factory=set)
    """The ranks of the children whose sums are not in `sums` yet."""
    has_model: bool = False

    @property
    def asked(self) -> list[Peer]:
        """The workers to fetch from now: the children whose sums are missing, or else the parent until it answers."""
        if self.missing:
            return [child for child in self.gather.children if child.rank in self.missing]
        return [self.gather.parent] if self.gather.parent and not self.has_model else []


class FinalModelExchange:
    """A gossip worker's handler for `final_model`: takes part in the attempts, and resolves the user's call."""

    def __init__(self, config: Config, model: LocalModel, peers: PeerConnections) -> None:
        """Start with no waiting call, no attempt and no final model. Nothing is sent."""
        self._config = config
        self._model = model
        self._peers = peers

        self._call: GossipCall | None = None
        self._sequence = 0  # The number of the user's call, which the coordinator's answer repeats.
        self._again = math.inf
        """The time at which to repeat the `Finish` message, if the coordinator has not answered it."""

        self._attempt = 0
        self._tree: _Tree | None = None
        """The latest attempt. It is None before the first, and once this worker has resumed training."""
        self._result: Result | None = None  # Identifies the final model that this worker holds.
        self._values: dict[Key, NDArray] = {}  # The arrays of that model.

    def begin(self, call: GossipCall, sequence: int, now: float) -> list[Action]:
        """Start waiting for the final model for the user's `call`, and return the `Finish` for the coordinator."""
        self._call = call
        self._sequence = sequence
        return self.send_finish(now)

    def give_up(self) -> None:
        """Forget the user's call, without resolving it. The worker still takes part in the current attempt."""
        self._call = None

    @property
    def sequence(self) -> int | None:
        """The sequence number of the user's call, or None if no call is waiting."""
        return self._sequence if self._call else None

    def send_finish(self, now: float) -> list[Action]:
        """Return a `Finish` that tells the coordinator how long the user waits, and which final model is here.

        `tick` repeats it until the coordinator answers.
        """
        call = self._call
        model = self._model
        self._again = now + self._config.retry
        finish = Finish(
            sequence=self._sequence,
            rank=self._model.rank,
            round=model.round,
            schema=model.schema.hash if model.schema else "",
            loss=call.loss if call else None,
            timeout=max(call.deadline - now, 0.0) * 0.9 if call else 0.0,  # So the coordinator times out first.
            attempt=self._attempt,
            result=self._current,
            nearest=self._peers.nearest,
        )
        return [Send(SCHEDULER, finish)]

    @property
    def _current(self) -> Result | None:
        """The `Result` of the final model that this worker holds, or None if it has none or has trained since."""
        return self._result if self._result and self._result.round >= self._model.round else None

    # --- messages -------------------------------------------------------------------------------------------------

    def receive_gather(self, message: Gather, now: float) -> list[Action]:
        """Take this worker's place in a new attempt, and return the requests for the models that it needs there.

        In a summing attempt, the worker's own model starts the sum. The root of any other attempt takes its own model,
        or the final model that it holds. A message for an old attempt is ignored.
        """
        schema = self._model.schema
        values = self._model.values

        # Attempts are numbered upwards. Without a schema, this worker's model is not complete yet.
        if message.attempt <= self._attempt or schema is None:
            return []

        self._attempt = message.attempt
        tree = self._tree = _Tree(message, now)

        # The way up: sum this worker's model and those of its subtrees.
        if message.sums:
            tree.missing = {child.rank for child in message.children}
            tree.models = 1
            tree.sums = {key: values[key].astype(np.float64) for key in schema.keys}
            if not is_finite(tree.sums):  # A non-finite model would corrupt the mean of all.
                tree.models = 0
                tree.sums = {key: np.zeros_like(value) for key, value in tree.sums.items()}
            return self._ask(tree) if tree.missing else self._finish_summing(tree, now)

        # Only the way down is used: fetch the final model from the parent, or provide it as the root.
        if message.parent is not None:
            return self._ask(tree)
        if message.result is None:  # This is the root, and its own model becomes the final one.
            return self._take(tree, values, now)

        # The root hands down an existing final model, but only if it holds that model.
        return self._take(tree, self._values, now) if message.result == self._result else []

    def receive_model(self, message: Model, frames: Sequence[Frame], now: float) -> list[Action]:
        """Add a child's sum of models, or take the final model from the parent. Return the next messages.

        A late or duplicate message is ignored. Raises `ProtocolError` if the keys, shapes or dtypes differ, or if a sum
        is not finite.
        """
        tree = self._tree

        # A message with a count of models is a child's sum. One without is the parent's final model.
        is_sum = message.models is not None
        if tree is None or message.attempt != self._attempt:
            return []
        awaited = message.rank in tree.missing if is_sum else not tree.has_model
        if not awaited:
            return []  # This is late, or a duplicate.

        expected = self._model.entries_of(tree.sums if is_sum else self._model.values)
        if {entry.key: entry for entry in message.entries} != {entry.key: entry for entry in expected}:
            raise ProtocolError(
                f"the final model from worker {message.rank} has different keys, shapes or dtypes than this worker's "
                "model"
            )

        values = model_from(message.entries, frames)
        if message.models is None:
            return self._take(tree, values, now)

        # Add the child's sum to that of this subtree.
        if not is_finite(values):
            raise ProtocolError(f"the sum of models from worker {message.rank} contains NaN or infinity")
        for key, value in values.items():
            tree.sums[key] += value
        tree.models += message.models
        tree.missing.discard(message.rank)
        return [] if tree.missing else self._finish_summing(tree, now)

    def receive_agreed(self, message: Agreed) -> list[Action]:
        """Adopt the final model and resolve the user's call with it, since all waiting workers have the same one.

        A waiting call is resolved only if the agreed result is the one that this worker holds. That model then replaces
        the trained one. A message with another sequence number is ignored, and the result is always empty.

        If no call is waiting here, the message only acknowledges this worker's `Finish`.
        """
        if message.sequence != self._sequence:
            return []

        # Setting `_again` to infinity stops the repetition of `Finish`. A waiting call keeps repeating it until the
        # agreed model is the one that this worker holds.
        call = self._call
        if call is None:
            self._again = math.inf
        elif message.result is not None and message.result == self._result:
            self._again = math.inf
            self._call = None
            self._model.values = self._values
            call.handle.resolve(self._values)
        return []

    def tick(self, now: float) -> list[Action]:
        """Repeat an unanswered `Finish` and stalled `Fetch` requests, and drop a final model that is outdated.

        A final model is outdated once this worker has trained beyond its round. The messages to send are returned.
        """
        actions = self.send_finish(now) if now >= self._again else []
        tree = self._tree

        # Once the worker has trained further, the attempt's data only takes up memory.
        if tree is not None and tree.gather.round < self._model.round:
            self._tree = None
            self._result = None
            self._values = {}
        elif tree is not None and tree.asked:
            # Ask again only if neither a request was sent nor any data has arrived for `retry` seconds.
            last_progress = max(self._peers.transfers.progressed_at(peer.rank) for peer in tree.asked)
            if now >= max(tree.asked_at, last_progress) + self._config.retry:
                tree.asked_at = now
                actions += self._ask(tree)
        return actions

    # --- one attempt ----------------------------------------------------------------------------------------------

    def _ask(self, tree: _Tree) -> list[Action]:
        """Return the `Fetch` requests to the children whose sums are missing, or to the parent for the final model."""
        fetch = Fetch(rank=self._model.rank, attempt=self._attempt, sums=bool(tree.missing))
        return [action for peer in tree.asked for action in self._peers.send(peer, fetch)]

    def answer(self, fetch: Fetch) -> tuple[Model, Sequence[Frame]] | None:
        """Return the reply to a neighbor's `Fetch`, with this subtree's sum or the final model, and its frames.

        The result is None while the requested values are not here, or if the request is for another attempt.
        """
        tree = self._tree
        if tree is None or fetch.attempt != self._attempt or (tree.missing if fetch.sums else not tree.has_model):
            return None
        values, models = (tree.sums, tree.models) if fetch.sums else (self._values, None)
        return self._model.answer(values, attempt=self._attempt, round=tree.gather.round, models=models)

    def _finish_summing(self, tree: _Tree, now: float) -> list[Action]:
        """Continue once all children's sums have arrived: ask the parent, or as the root compute the final model.

        The root divides the sums by the number of finite models, stores the result with `_take`, and so returns a
        `Finish`. Non-float arrays keep the root's values, as does everything if no model was finite.
        """
        if tree.gather.parent is not None:
            tree.asked_at = now
            return self._ask(tree)

        # If no model was finite, there are no means, and the root's own model is the final one.
        means = {
            key: (value / tree.models).astype(self._model.values[key].dtype)
            for key, value in tree.sums.items()
            if tree.models
        }
        return self._take(tree, self._model.values | means, now)  # Non-float arrays keep the root's values.

    def _take(self, tree: _Tree, values: dict[Key, NDArray], now: float) -> list[Action]:
        """Store `values` as the final model, for the children to fetch, and report its digest to the coordinator.

        The trained model is not replaced yet. Raises `ProtocolError` if the attempt hands down an existing final model
        whose digest differs.
        """
        gather = tree.gather
        result = Result(gather.round, gather.attempt, digest_of(values))
        if gather.result is not None:
            if result.digest != gather.result.digest:
                raise ProtocolError(
                    f"worker {self._model.rank} received a different final model than the other workers"
                )
            result = gather.result

        # The sums are no longer needed, so free their memory.
        self._result = result
        self._values = values
        tree.has_model = True
        tree.sums = {}
        return self.send_finish(now)


def digest_of(values: Values) -> str:
    """Return the 128-bit BLAKE2b hash, in hex, of the bytes of all arrays in their order."""
    digest = hashlib.blake2b(digest_size=16)
    for value in values.values():
        digest.update(as_bytes_view(value))
    return digest.hexdigest()
