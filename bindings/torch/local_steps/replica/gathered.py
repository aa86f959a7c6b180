"""Gives the leader's worker whole tensors of a model that is sharded over the replica.

A tensor is gathered into the leader's host memory when the worker first asks for it within a call. At the end of that
call it is scattered, if the worker has written it. Tensors pass through the devices in buckets, so a device needs room
for a few buckets, or a few copies of its largest parameter. The leader keeps its memory for the trained parameters, and
frees the memory for frozen ones.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from kvstore.bindings.torch.edits.modified import ModifiedFrozen
from kvstore.bindings.torch.local_steps.replica import shards
from kvstore.bindings.torch.local_steps.replica.group import Replica
from kvstore.bindings.torch.local_steps.replica.requests import LeaderRequests
from kvstore.bindings.torch.model.parameters import Parameters, has_elements, is_sharded
from kvstore.values.buckets import copy_all
from torch import Tensor, nn


class GatheredParameters:
    """A view of a sharded model's `Parameters` that gathers whole tensors on demand, for the leader's worker.

    Every process creates it to serve the leader's requests, but only the leader reads from it.

    Attributes:
        may_gather: False in a call that does not need the values of the trained parameters.
        next_step_reads: Whether the worker reads them in its next step, as it does in the first step and after a load.
        modified: Finds the modified frozen parameters, without sending any shard.
    """

    def __init__(self, parameters: Parameters, replica: Replica, requests: LeaderRequests) -> None:
        """Register the gather and scatter requests with `requests`, and create `modified`. Nothing is gathered yet."""
        self.requests = requests
        self.may_gather = True
        self.next_step_reads = True
        self._parameters = parameters
        self._replica = replica
        self._trained: dict[str, Tensor] | None = None
        """The whole trained parameters, or None unless they have been gathered since the shards last changed."""
        self._frozen: dict[str, Tensor] = {}
        """The frozen parameters that have been gathered in this call, which the next `scatter` sends back."""
        self._memory: dict[str, Tensor] = {}
        """The tensors into which the trained parameters are gathered."""
        self._received: dict[str, Tensor] = {}
        """The result of the request that is running."""
        self._loaded: dict[str, Tensor] = {}
        """Copies of this process's shards from before the optimizer step that followed an edit."""

        requests.add("gather", self._gather_own)
        requests.add("scatter", self._scatter_own)
        requests.add("loaded names", lambda: list(self._loaded))
        self.modified = _ModifiedShards(self, parameters)

    def __getattr__(self, name: str) -> Any:
        """Forward all other attributes, such as the module, names and excluded tensors, to the model's `Parameters`."""
        return getattr(self._parameters, name)

    @property
    def tensors(self) -> dict[str, Tensor]:
        """The whole trained parameters on the host, gathered on first use in a call.

        If they cannot be gathered now, they are placeholders on the meta device, so that reading one fails.
        """
        if self._trained is not None:
            return self._trained
        trained = self._parameters.tensors
        if not (self.may_gather and self.requests.are_served):
            return {name: _placeholder(tensor) for name, tensor in trained.items()}
        self._trained = self._gather(trained)
        return self._trained

    @property
    def frozen(self) -> Mapping[str, Tensor]:
        """A mapping of the frozen parameters and buffers that gathers each on access. Listing names gathers nothing."""
        return _Frozen(self, self._parameters.frozen)

    def frozen_tensor(self, name: str) -> Tensor:
        """Return a frozen parameter gathered whole, or the leader's own tensor for an ordinary buffer.

        The worker asks for a frozen parameter only to equalize, save or load it, so it counts as written and is
        scattered later.
        """
        self.gather_frozen([name])
        return self._frozen.get(name, self._parameters.frozen[name])

    def gather_frozen(self, names: Iterable[str]) -> None:
        """Gather all of these frozen parameters that are still missing in one request, for `frozen_tensor`."""
        missing = [name for name in names if name not in self._frozen and _is_gathered(self._parameters.frozen[name])]
        if missing:
            self._frozen |= self._gather(missing)

    def scatter(self, written: Collection[str]) -> None:
        """Send every process its part of the `written` trained parameters and buffers, and of all gathered frozen ones.

        Written buffers get the leader's values. The gathered frozen parameters are then dropped.
        """
        frozen = self._parameters.frozen
        names = list(self._frozen)

        # A written trained parameter can be sent only if it has been gathered. A buffer is the leader's own tensor.
        for name in written:
            is_buffer = name in frozen and not _is_gathered(frozen[name])
            if is_buffer or name in (self._trained or ()):
                names.append(name)

        try:
            if names:
                self.requests.run("scatter", names)
        finally:
            self._frozen = {}

    def release(self) -> None:
        """Drop the gathered tensors as out of date, without scattering them. Call this before the shards can change.

        The host memory of the trained parameters is kept for the next gather.
        """
        self._trained = None
        self._frozen = {}

    def note_loaded(self, names: Iterable[str]) -> None:
        """Keep CPU copies of this process's shards of these parameters for `loaded`, without communicating."""
        for name in names:
            self._loaded[name] = _local(self._parameters.tensors[name]).to("cpu", copy=True)

    def forget_loaded(self, names: Iterable[str]) -> None:
        """Drop the copies that `note_loaded` has kept of these parameters."""
        for name in names:
            self._loaded.pop(name, None)

    @contextmanager
    def loaded(self) -> Iterator[list[str]]:
        """Yield the names of the parameters that any process has noted as loaded, with their values in `tensors`.

        Within the block, `tensors` has only those parameters. A shard in which its process has noticed no edit
        contributes its current values.
        """
        # Every process returns the names that it has noted. Their union is put into the model's order.
        noted = set[str]().union(*self.requests.run("loaded names"))
        names = [name for name in self._parameters.tensors if name in noted]
        self._trained = self._gather(names, loaded=True) if names else None
        try:
            yield names
        finally:
            self._trained = None

    def _gather(self, names: Iterable[str], loaded: bool = False) -> dict[str, Tensor]:
        """Have all processes gather these tensors, and return them whole on the leader's host.

        With `loaded`, the processes contribute their copies from `note_loaded` where they have any.
        """
        try:
            self.requests.run("gather", list(names), loaded)
            return self._received
        finally:
            self._received = {}

    def _gather_own(self, names: list[str], loaded: bool) -> None:
        """Contribute this process's shards of `names` to an all-gather. The leader copies the results to `_received`.

        This request runs in every process. With `loaded`, the copies from `note_loaded` are used up in place of the
        current shards.
        """
        # Free the host memory of parameters that are no longer trained.
        self._memory = {name: memory for name, memory in self._memory.items() if name in self._parameters.tensors}
        parts = {name: _local(self._own(name)) for name in names}
        if loaded:
            parts = {name: self._loaded.pop(name, part) for name, part in parts.items()}

        # Every process takes part in the all-gather, but only the leader, at position 0, keeps the whole tensors.
        if self._replica.position == 0:
            self._received = {name: self._host_tensor(name, self._own(name)) for name in names}
        wholes = shards.all_gather((name, self._own(name), part) for name, part in parts.items())
        copy_all((self._received[name].detach(), whole) for name, whole in wholes if self._replica.position == 0)

    def _host_tensor(self, name: str, like: Tensor) -> Tensor:
        """Return a CPU parameter with the shape, dtype and `requires_grad` of `like`, reused for trained parameters."""
        host = self._memory.get(name)
        if host is None or (host.shape, host.dtype) != (like.shape, like.dtype):
            host = nn.Parameter(torch.empty(like.shape, dtype=like.dtype, device="cpu"), requires_grad=False)
        if name in self._parameters.tensors:
            self._memory[name] = host
        return host.requires_grad_(like.requires_grad)

    def _scatter_own(self, names: list[str]) -> None:
        """Set this process's tensors `names` from the leader's whole ones. This request runs in every process.

        Sharded tensors get their part, and the others are broadcast from the leader.
        """
        # Only the leader has whole tensors. In a follower, each `whole` is None.
        gathered = self._frozen | (self._trained or {})
        pairs = [(self._own(name), gathered.get(name)) for name in names]
        shards.scatter(((tensor, whole) for tensor, whole in pairs if is_sharded(tensor)), self._replica)

        # The leader writes an unsharded tensor into its own model, and then broadcasts it.
        if unsharded := [(tensor, whole) for tensor, whole in pairs if not is_sharded(tensor)]:
            copy_all((tensor.detach(), whole.detach()) for tensor, whole in unsharded if whole is not None)
            self._replica.broadcast(tensor for tensor, _ in unsharded)

    def _own(self, name: str) -> Tensor:
        """Return this process's own trained or frozen tensor called `name`."""
        trained = self._parameters.tensors
        return trained[name] if name in trained else self._parameters.frozen[name]


class _ModifiedShards(ModifiedFrozen):
    """Finds the modified frozen parameters of a sharded model, in which each process examines its own shards.

    In the leader, a parameter counts as modified if any of its shards is.
    """

    def __init__(self, gathered: GatheredParameters, parameters: Parameters) -> None:
        """Set up `ModifiedFrozen` on this process's shards, and register the requests that record and examine them."""
        super().__init__(parameters.frozen, lambda: parameters.tensors.values())
        self._gathered = gathered
        gathered.requests.add("record frozen", super().record)
        gathered.requests.add("find modified", self._find_own)

    def record(self, names: Iterable[str]) -> None:
        """Scatter the gathered frozen parameters, and have every process record its shards of `names`."""
        self._gathered.scatter(())
        self._gathered.requests.run("record frozen", list(names))

    def find(self, exact: bool = False) -> list[str]:
        """Return the names of the frozen parameters in which any process finds a modified shard.

        The gathered frozen parameters are scattered first, and the leader also learns the names that the other
        processes know to be modified.
        """
        self._gathered.scatter(())
        modified_names: set[str] = set()
        for rank_found, rank_known in self._gathered.requests.run("find modified", exact):
            modified_names.update(rank_found)
            self.add(rank_known)
        return [name for name in self.frozen if name in modified_names]

    def summary(self) -> list[int]:
        """Return the summary of this process's own shards, after scattering gathered frozen parameters if in a call."""
        if self._gathered.requests.are_served:
            self._gathered.scatter(())
        return super().summary()

    def _find_own(self, exact: bool) -> tuple[list[str], list[str]]:
        """Return the names that this process finds modified in its shards, and all that it knows to be modified."""
        return super().find(exact), sorted(self.known)


class _Frozen(Mapping[str, Tensor]):
    """A mapping of the frozen tensors that gathers a tensor only when its value is read."""

    def __init__(self, gathered: GatheredParameters, names: Collection[str]) -> None:
        self._gathered = gathered
        self._names = names

    def __getitem__(self, name: str) -> Tensor:
        """Return the frozen tensor `name`, gathered whole unless it is an ordinary buffer or was already gathered."""
        return self._gathered.frozen_tensor(name)

    def __contains__(self, name: object) -> bool:
        return name in self._names

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)


def _is_gathered(frozen: Tensor) -> bool:
    """Return whether a frozen tensor is gathered for the worker: it has elements, and is sharded or a parameter.

    For other buffers, the worker gets the leader's own tensor, as under DDP.
    """
    return has_elements(frozen) and (is_sharded(frozen) or isinstance(frozen, nn.Parameter))


def _local(tensor: Tensor) -> Tensor:
    """Return this process's detached shard of a DTensor, or an ordinary tensor detached."""
    detached = tensor.detach()
    return detached.to_local() if is_sharded(detached) else detached


def _placeholder(tensor: Tensor) -> Tensor:
    """Return a tensor on the meta device with the shape, dtype and `requires_grad` of `tensor`."""
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="meta", requires_grad=tensor.requires_grad)
