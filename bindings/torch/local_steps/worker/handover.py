"""Gives the job's untrained state, such as an EMA teacher, to a worker that has joined or was faulty.

A worker whose state is *stale* puts a request into the facts of its next round. When that round has completed, the
lowest rank that made none leaves its state on the servers, and the requesters fetch it. This is no collective: the
other workers take no part, and a request that is not served is repeated with the next round.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable, Mapping
from typing import Any, cast

from kvstore.bindings.torch.checkpoint.frozen_state import FrozenState
from kvstore.bindings.torch.checkpoint.serialize import deserialize, deserialize_into, serialize
from kvstore.distributed.group import StoreGroup
from kvstore.local_steps.rounds.facts import Fact, RoundFacts
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray
from torch import from_numpy, nn

log = logging.getLogger("kvstore")


class Handover:
    """Requests the job's untrained state while this worker's is stale, and serves other workers' requests.

    Untrained state is frozen parameters and modules that no round exchanges. A request is a number in the round's
    `facts`, which all workers receive.

    Attributes:
        is_stale: Whether this worker's untrained state is not the job's. The owner sets it, and a fetch clears it.
    """

    def __init__(
        self, store: KVStore, facts: RoundFacts, frozen: FrozenState, modules: Callable[[], Mapping[int, object]]
    ) -> None:
        """Start with state that is not stale. `modules` returns the registered, untrained modules by their number."""
        self.is_stale = False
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

    def before_round(self) -> None:
        """Put a new random request id into the round's facts if this worker's state is stale, and otherwise 0.

        A worker without any untrained state never makes a request. Each id is also remembered as this worker's own.
        """
        request = 0
        if self.is_stale and self.has_state:
            # The id is unique, since a joiner's first table may have a request of the worker that had its rank before.
            request = secrets.choice(range(1, 2**62))
            self._own_requests.add(request)
        self._facts.set(Fact.STATE_REQUEST, request)

    def after_round(self) -> bool:
        """Handle the last completed round's requests once, and return whether this worker has received state.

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
            return False

        # The sender is the lowest rank without a request. All workers see the same table, so they agree on it.
        is_requester = self.is_stale and requests.get(store.rank) in self._own_requests
        sender = min(received.keys() - requests.keys(), default=None)
        if sender is None:
            if is_requester and store.rank == min(requests) and requests.keys() >= set(store.workers):
                self.is_stale = False  # No worker has better state, so this one's is the job's from now on.
            return False

        # The name under which the state is posted contains the first requester's id, which is new in each round.
        group = cast(StoreGroup, store.group_at_round())
        parcel_name = f"the untrained state for request {requests[min(requests)]}"
        if store.rank == sender and not self.is_stale:
            group.post(parcel_name, self._serialize)
        elif store.rank == sender:  # It has become faulty in this very round.
            group.post(parcel_name, lambda: serialize(None))
        elif is_requester:
            data = group.fetch(parcel_name, lambda: sender in store.workers)
            return self._load(deserialize(data, parcel_name), sender)
        return False

    def _serialize(self) -> NDArray:
        """Return the modified frozen parameters and the untrained modules, serialized as one byte array."""
        modules = {number: from_numpy(serialize(module)) for number, module in self._modules().items()}
        return serialize({"frozen": self._frozen.state_dict(), "modules": modules})

    def _load(self, state: Mapping[str, Any] | None, sender: int) -> bool:
        """Load the `state` from `sender`, clear `is_stale`, and return whether it held anything.

        Frozen tensors with NaN are skipped. For None, this logs that and returns False, and the worker stays stale.
        """
        if state is None:
            text = "worker %d did not get the frozen parameters from worker %d, and asks again with the next round"
            log.info(text, self._store.rank, sender)
            return False

        if frozen := state["frozen"]:
            tensors = [(name, value) for name, value in frozen["tensors"] if not value.isnan().any()]
            self._frozen.load_state_dict(frozen | {"tensors": tensors})
        for number, module in self._modules().items():
            if number in state["modules"]:
                source = f"the {type(module).__name__} of worker {sender}"
                deserialize_into(module, state["modules"][number].numpy(), source)

        self.is_stale = False
        self._own_requests.clear()
        return bool(state["frozen"] or state["modules"])
