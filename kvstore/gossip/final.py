"""A worker's part in making the final model that all end with. `server/gossip/gather.py` is the coordinator's part.

The coordinator gives the worker a place in a tree (`Gather`). The worker fetches the sums of its children, adds its own
model, and has the total ready for its parent. Then it fetches the final model from the parent, and has that ready for
its children. The root makes the final model by dividing its sum. If no mean is wanted, or the root has a final model
already, only the way down is used. Models are sent only on request, and requests are repeated if a message is lost.
Each tree is one numbered attempt; if a worker is lost, the coordinator begins another.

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
from kvstore.gossip.model import Call, LocalModel, Values, is_finite, model_from
from kvstore.gossip.peers import Peers
from kvstore.network.messages.gossip import Agreed, Fetch, Finish, Gather, Model, Peer, Result
from kvstore.runtime.state_machine import SCHEDULER, Action, Send
from kvstore.shared_types import Frame, Key
from kvstore.values.dtypes import NDArray, as_bytes_view


@dataclass
class _Tree:
    """This worker's place in the tree of one attempt, and how far it has come."""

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
        """The workers to fetch from now: the children whose sums are missing, and after them the parent."""
        if self.missing:
            return [child for child in self.gather.children if child.rank in self.missing]
        return [self.gather.parent] if self.gather.parent and not self.has_model else []


class FinalModel:
    """Takes part in the attempts, and ends the user's call with the final model."""

    def __init__(self, config: Config, model: LocalModel, peers: Peers) -> None:
        self._config = config
        self._model = model
        self._peers = peers
        self._call: Call | None = None
        self._sequence = 0  # numbers the user's call; the coordinator's answer repeats it
        self._again = math.inf
        """When to repeat the `Finish` message that the coordinator has not answered yet."""
        self._attempt = 0
        self._tree: _Tree | None = None
        """The latest attempt; None before the first, and once this worker has trained on."""
        self._result: Result | None = None  # identifies the final model that this worker holds
        self._values: dict[Key, NDArray] = {}  # the arrays of that model

    def begin(self, call: Call, sequence: int, now: float) -> list[Action]:
        self._call = call
        self._sequence = sequence
        return self.send_finish(now)

    def give_up(self) -> None:
        self._call = None

    @property
    def sequence(self) -> int | None:
        return self._sequence if self._call else None

    def send_finish(self, now: float) -> list[Action]:
        """Tell the coordinator whether the user waits, and which final model is here; `tick` repeats it if need be."""
        call = self._call
        model = self._model
        self._again = now + self._config.retry
        finish = Finish(
            sequence=self._sequence,
            rank=self._model.rank,
            round=model.round,
            schema=model.schema.hash if model.schema else "",
            loss=call.loss if call else None,
            timeout=max(call.deadline - now, 0.0) * 0.9 if call else 0.0,  # so the coordinator times out first
            attempt=self._attempt,
            result=self._current,
            nearest=self._peers.nearest,
        )
        return [Send(SCHEDULER, finish)]

    @property
    def _current(self) -> Result | None:
        """The final model that this worker has, unless it has trained on since."""
        return self._result if self._result and self._result.round >= self._model.round else None

    # --- messages -------------------------------------------------------------------------------------------------

    def receive_gather(self, message: Gather, now: float) -> list[Action]:
        """Take this worker's place in a new attempt, and fetch what it needs there."""
        schema = self._model.schema
        values = self._model.values
        if message.attempt <= self._attempt or schema is None:
            return []
        self._attempt = message.attempt
        tree = self._tree = _Tree(message, now)
        if message.sums:
            tree.missing = {child.rank for child in message.children}
            tree.models, tree.sums = 1, {key: values[key].astype(np.float64) for key in schema.keys}
            if not is_finite(tree.sums):  # a model that is damaged would damage the mean of all
                tree.models, tree.sums = 0, {key: np.zeros_like(value) for key, value in tree.sums.items()}
            return self._ask(tree) if tree.missing else self._go_on(tree, now)
        if message.parent is not None:
            return self._ask(tree)
        if message.result is None:  # this is the root, and its own model becomes the final one
            return self._take(tree, values, now)
        return self._take(tree, self._values, now) if message.result == self._result else []

    def receive_model(self, message: Model, frames: Sequence[Frame], now: float) -> list[Action]:
        """Take the sum of the models below a child, or the final model from the parent."""
        tree = self._tree
        sums = message.models is not None
        if tree is None or message.attempt != self._attempt:
            return []
        awaited = message.rank in tree.missing if sums else not tree.has_model
        if not awaited:
            return []  # late, or sent twice
        expected = self._model.entries_of(tree.sums if sums else self._model.values)
        if {entry.key: entry for entry in message.entries} != {entry.key: entry for entry in expected}:
            raise ProtocolError(
                f"the final model from worker {message.rank} has different keys, shapes or dtypes than this worker's "
                "model"
            )
        values = model_from(message.entries, frames)
        if message.models is None:
            return self._take(tree, values, now)
        if not is_finite(values):
            raise ProtocolError(f"the sum of models from worker {message.rank} contains NaN or infinity")
        for key, value in values.items():
            tree.sums[key] += value
        tree.models += message.models
        tree.missing.discard(message.rank)
        return [] if tree.missing else self._go_on(tree, now)

    def receive_agreed(self, message: Agreed) -> list[Action]:
        """End the user's call: all workers that wait have the same final model.

        If no call is waiting here, the message only acknowledges our `Finish`.
        """
        if message.sequence != self._sequence:
            return []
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
        actions = self.send_finish(now) if now >= self._again else []
        tree = self._tree
        if tree is not None and tree.gather.round < self._model.round:  # trained on since: the rest only takes memory
            self._tree = None
            self._result = None
            self._values = {}
        elif tree is not None and tree.asked:
            progressed_at = max(self._peers.transfers.progressed_at(peer.rank) for peer in tree.asked)
            if now >= max(tree.asked_at, progressed_at) + self._config.retry:
                tree.asked_at = now
                actions += self._ask(tree)
        return actions

    # --- one attempt ----------------------------------------------------------------------------------------------

    def _ask(self, tree: _Tree) -> list[Action]:
        fetch = Fetch(rank=self._model.rank, attempt=self._attempt, sums=bool(tree.missing))
        return [action for peer in tree.asked for action in self._peers.send(peer, fetch)]

    def answer(self, fetch: Fetch) -> tuple[Model, Sequence[Frame]] | None:
        """Return what a neighbour in the tree asks for; None as long as it is not here."""
        tree = self._tree
        if tree is None or fetch.attempt != self._attempt or (tree.missing if fetch.sums else not tree.has_model):
            return None
        values, models = (tree.sums, tree.models) if fetch.sums else (self._values, None)
        return self._model.answer(values, attempt=self._attempt, round=tree.gather.round, models=models)

    def _go_on(self, tree: _Tree, now: float) -> list[Action]:
        """All sums of the children are here: wait for the parent, or make the final model if this is the root."""
        if tree.gather.parent is not None:
            tree.asked_at = now
            return self._ask(tree)
        means = {
            key: (value / tree.models).astype(self._model.values[key].dtype)
            for key, value in tree.sums.items()
            if tree.models
        }
        return self._take(tree, self._model.values | means, now)  # non-float arrays keep the root's values

    def _take(self, tree: _Tree, values: dict[Key, NDArray], now: float) -> list[Action]:
        """Store the final model beside the trained one, where the children can fetch it, and tell the coordinator."""
        gather = tree.gather
        result = Result(gather.round, gather.attempt, digest_of(values))
        if gather.result is not None:
            if result.digest != gather.result.digest:
                raise ProtocolError(
                    f"worker {self._model.rank} received a different final model than the other workers"
                )
            result = gather.result
        self._result = result
        self._values = values
        tree.has_model = True
        tree.sums = {}
        return self.send_finish(now)


def digest_of(values: Values) -> str:
    digest = hashlib.blake2b(digest_size=16)
    for value in values.values():
        digest.update(as_bytes_view(value))
    return digest.hexdigest()
