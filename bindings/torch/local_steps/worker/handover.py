"""Gives the job's untrained state, such as an EMA teacher, to a worker that has joined or was faulty.

A worker whose state is *stale* puts a request into the facts of its next round. When that round has completed, the
lowest rank that made none leaves its state on the servers, and the requesters fetch it. This is no collective: the
other workers take no part, and a request that is not served is repeated with the next round.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable, Mapping
from enum import Enum, auto
from typing import Any, cast

from kvstore.bindings.torch.checkpoint.frozen_state import FrozenState
from kvstore.bindings.torch.checkpoint.serialize import deserialize, deserialize_into, serialize
from kvstore.distributed.group import StoreGroup
from kvstore.local_steps.rounds.facts import Fact, RoundFacts
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray
from torch import from_numpy, nn

log = logging.getLogger("kvstore")


class Outcome(Enum):
    """The effect of a round's handover on this worker's untrained state."""

    NONE = auto()
    """The state is as stale as before."""
    KEPT = auto()
    """The state has not changed, but counts as the job's from now on."""
    RECEIVED = auto()
    """Another worker's state has replaced it."""


class Handover:
    """Requests the job's untrained state while this worker's is stale, and serves other workers' requests.

    Untrained state is frozen parameters and modules that no round exchanges. A request is a number in the round's
    `facts`, which all workers receive.
    """

    def __init__(
        self, store: KVStore, facts: RoundFacts, frozen: FrozenState, modules: Callable[[], Mapping[int, object]]
    ) -> None:
        """Start without requests. `modules` returns the registered, untrained modules by their number."""
        self._store = store
        self._facts = facts
        self._frozen = frozen
        self._modules = modules
        self._own_requests: set[int] = set()
        """The ids of the requests that this worker has made since it last loaded state."""
        self._last_requests: dict[int, int] = {}
        """The request ids by rank that `after_round` saw last, so that it handles each round only once."""

    @property
    def has_state(self) -> bool:
        """Whether the model has frozen parameters, or the script has registered untrained modules."""
        tensors = self._frozen.modified.frozen.values()
        return any(isinstance(tensor, nn.Parameter) for tensor in tensors) or bool(self._modules())

    def before_round(self, is_stale: bool) -> None:
        """Put a new random request id into the round's facts if this worker's state `is_stale`, and otherwise 0."""
        request = 0
        if is_stale:
            # The id is unique, since a joiner's first table may have a request of the worker that had its rank before.
            request = secrets.choice(range(1, 2**62))
            self._own_requests.add(request)
        self._facts.set(Fact.STATE_REQUEST, request)

    def after_round(self, is_stale: bool) -> Outcome:
        """Handle the last completed round's requests once, and return what became of this worker's state.

        The lowest rank without a request posts its state, and the requesters fetch and load it. If all workers are
        stale, the lowest rank's state becomes the job's.
        """
        store = self._store

        # An id of 0 means that the rank has made no request.
        received = self._facts.received(Fact.STATE_REQUEST)
        requests = {rank: value for rank, value in received.items() if value}
        is_new = requests != self._last_requests
        self._last_requests = requests
        if not (requests and is_new):
            return Outcome.NONE

        # The sender is the lowest rank without a request. All workers see the same table, so they agree on it.
        is_requester = is_stale and requests.get(store.rank) in self._own_requests
        sender = min(received.keys() - requests.keys(), default=None)
        if sender is None:
            if is_requester and store.rank == min(requests) and requests.keys() >= set(store.workers):
                return Outcome.KEPT  # No worker has better state.
            return Outcome.NONE

        # The name under which the state is posted contains the first requester's id, which is new in each round.
        group = cast(StoreGroup, store.group_at_round())
        parcel_name = f"the untrained state for request {requests[min(requests)]}"
        if store.rank == sender and not is_stale:
            group.post(parcel_name, self._serialize)
        elif store.rank == sender:  # It has become faulty in this very round.
            group.post(parcel_name, lambda: serialize(None))
        elif is_requester:
            data = group.fetch(parcel_name, lambda: sender in store.workers)
            return self._load(deserialize(data, parcel_name), sender)
        return Outcome.NONE

    def _serialize(self) -> NDArray:
        """Return the modified frozen parameters and the untrained modules, serialized as one byte array."""
        modules = {number: from_numpy(serialize(module)) for number, module in self._modules().items()}
        return serialize({"frozen": self._frozen.state_dict(), "modules": modules})

    def _load(self, state: Mapping[str, Any] | None, sender: int) -> Outcome:
        """Load the `state` from `sender`.

        Frozen tensors with NaN are skipped. If the sender had no state to give, this logs that.
        """
        if state is None:
            text = "worker %d did not get the frozen parameters from worker %d, and asks again with the next round"
            log.info(text, self._store.rank, sender)
            return Outcome.NONE

        if frozen := state["frozen"]:
            tensors = [(name, value) for name, value in frozen["tensors"] if not value.isnan().any()]
            self._frozen.load_state_dict(frozen | {"tensors": tensors})
        for number, module in self._modules().items():
            if number in state["modules"]:
                source = f"the {type(module).__name__} of worker {sender}"
                deserialize_into(module, state["modules"][number].numpy(), source)

        self._own_requests.clear()
        return Outcome.RECEIVED if state["frozen"] or state["modules"] else Outcome.KEPT
