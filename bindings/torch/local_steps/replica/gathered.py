"""Shows the leader's worker whole tensors of a model that is sharded over the replica.

A tensor is gathered into the leader's host memory when the worker first asks for it within a call. At the end of that
call it is scattered, if the worker has written it. Tensors pass through the devices in buckets, so a device needs room
for a few of those, or of its largest parameter. The leader keeps its memory for the trained parameters, and frees that
for frozen ones.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from kvstore.bindings.torch.edits.modified import ModifiedFrozen
from kvstore.bindings.torch.local_steps.replica import shards
from kvstore.bindings.torch.local_steps.replica.group import Replica
from kvstore.bindings.torch.local_steps.replica.requests import Requests
from kvstore.bindings.torch.model.parameters import Parameters, has_elements, is_sharded
from kvstore.values.buckets import copy_all
from torch import Tensor, nn


class GatheredParameters:
    """Takes the place of `Parameters` for the worker. Every process creates it, but only the leader uses it.

    Attributes:
        may_gather: False in a call that does not need the values of the trained parameters.
        next_step_reads: whether the worker reads them in its next step, as it does in the first, and after a load.
        modified: finds the modified frozen parameters, and sends no shard for that.
    """

    def __init__(self, parameters: Parameters, replica: Replica, requests: Requests) -> None:
        self.requests = requests
        self.may_gather = True
        self.next_step_reads = True
        self._parameters = parameters
        self._replica = replica
        self._trained: dict[str, Tensor] | None = None
        """None unless they have been gathered since the shards last changed."""
        self._frozen: dict[str, Tensor] = {}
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
        """The module, the names and the excluded tensors are those of the model itself."""
        return getattr(self._parameters, name)

    @property
    def tensors(self) -> dict[str, Tensor]:
        """The trained parameters. If they cannot be gathered now, they have no values, so that reading one fails."""
        if self._trained is not None:
            return self._trained
        trained = self._parameters.tensors
        if not (self.may_gather and self.requests.are_served):
            return {name: _placeholder(tensor) for name, tensor in trained.items()}
        self._trained = self._gather(trained)
        return self._trained

    @property
    def frozen(self) -> Mapping[str, Tensor]:
        """The frozen parameters and the buffers. Listing their names gathers nothing."""
        return _Frozen(self, self._parameters.frozen)

    def frozen_tensor(self, name: str) -> Tensor:
        """The worker asks for a frozen parameter only to equalize, save or load it, so it counts as written."""
        self.gather_frozen([name])
        return self._frozen.get(name, self._parameters.frozen[name])

    def gather_frozen(self, names: Iterable[str]) -> None:
        """Prepare `frozen_tensor` for all of these in one request."""
        missing = [name for name in names if name not in self._frozen and _is_gathered(self._parameters.frozen[name])]
        if missing:
            self._frozen |= self._gather(missing)

    def scatter(self, written: Collection[str]) -> None:
        """Give all processes their part of what the worker has written, and the leader's values of written buffers."""
        frozen = self._parameters.frozen
        names = list(self._frozen)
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
        """Mark the whole tensors as out of date. Call it before the shards can change."""
        self._trained = None
        self._frozen = {}

    def note_loaded(self, names: Iterable[str]) -> None:
        """In any process: keep the current values of these shards for `loaded`. It does not communicate."""
        for name in names:
            self._loaded[name] = _local(self._parameters.tensors[name]).to("cpu", copy=True)

    def forget_loaded(self, names: Iterable[str]) -> None:
        for name in names:
            self._loaded.pop(name, None)

    @contextmanager
    def loaded(self) -> Iterator[list[str]]:
        """Yield the parameters that any process has noted as loaded. Within the block, `tensors` has those values.

        A shard in which its process has noticed no edit contributes its current values.
        """
        noted = set[str]().union(*self.requests.run("loaded names"))
        names = [name for name in self._parameters.tensors if name in noted]
        self._trained = self._gather(names, loaded=True) if names else None
        try:
            yield names
        finally:
            self._trained = None

    def _gather(self, names: Iterable[str], loaded: bool = False) -> dict[str, Tensor]:
        try:
            self.requests.run("gather", list(names), loaded)
            return self._received
        finally:
            self._received = {}

    def _gather_own(self, names: list[str], loaded: bool) -> None:
        self._memory = {name: memory for name, memory in self._memory.items() if name in self._parameters.tensors}
        parts = {name: _local(self._own(name)) for name in names}
        if loaded:
            parts = {name: self._loaded.pop(name, part) for name, part in parts.items()}
        if self._replica.position == 0:
            self._received = {name: self._host_tensor(name, self._own(name)) for name in names}
        wholes = shards.all_gather((name, self._own(name), part) for name, part in parts.items())
        copy_all((self._received[name].detach(), whole) for name, whole in wholes if self._replica.position == 0)

    def _host_tensor(self, name: str, like: Tensor) -> Tensor:
        host = self._memory.get(name)
        if host is None or (host.shape, host.dtype) != (like.shape, like.dtype):
            host = nn.Parameter(torch.empty(like.shape, dtype=like.dtype, device="cpu"), requires_grad=False)
        if name in self._parameters.tensors:
            self._memory[name] = host
        return host.requires_grad_(like.requires_grad)

    def _scatter_own(self, names: list[str]) -> None:
        gathered = self._frozen | (self._trained or {})
        pairs = [(self._own(name), gathered.get(name)) for name in names]
        shards.scatter(((tensor, whole) for tensor, whole in pairs if is_sharded(tensor)), self._replica)
        if unsharded := [(tensor, whole) for tensor, whole in pairs if not is_sharded(tensor)]:
            copy_all((tensor.detach(), whole.detach()) for tensor, whole in unsharded if whole is not None)
            self._replica.broadcast(tensor for tensor, _ in unsharded)

    def _own(self, name: str) -> Tensor:
        trained = self._parameters.tensors
        return trained[name] if name in trained else self._parameters.frozen[name]


class _ModifiedShards(ModifiedFrozen):
    """Each process examines its own shards. In the leader, a parameter is modified if any of them is."""

    def __init__(self, gathered: GatheredParameters, parameters: Parameters) -> None:
        super().__init__(parameters.frozen, lambda: parameters.tensors.values())
        self._gathered = gathered
        gathered.requests.add("record frozen", super().record)
        gathered.requests.add("find modified", self._find_own)

    def record(self, names: Iterable[str]) -> None:
        self._gathered.scatter(())
        self._gathered.requests.run("record frozen", list(names))

    def find(self, exact: bool = False) -> list[str]:
        self._gathered.scatter(())
        found: set[str] = set()
        for own_found, own_known in self._gathered.requests.run("find modified", exact):
            found.update(own_found)
            self.add(own_known)
        return [name for name in self.frozen if name in found]

    def summary(self) -> list[int]:
        if self._gathered.requests.are_served:
            self._gathered.scatter(())
        return super().summary()

    def _find_own(self, exact: bool) -> tuple[list[str], list[str]]:
        return super().find(exact), sorted(self.known)


class _Frozen(Mapping[str, Tensor]):
    def __init__(self, gathered: GatheredParameters, names: Collection[str]) -> None:
        self._gathered = gathered
        self._names = names

    def __getitem__(self, name: str) -> Tensor:
        return self._gathered.frozen_tensor(name)

    def __contains__(self, name: object) -> bool:
        return name in self._names

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)


def _is_gathered(frozen: Tensor) -> bool:
    """The worker gets the leader's own buffers, as under DDP."""
    return has_elements(frozen) and (is_sharded(frozen) or isinstance(frozen, nn.Parameter))


def _local(tensor: Any) -> Tensor:
    return tensor.detach().to_local() if is_sharded(tensor) else tensor.detach()


def _placeholder(tensor: Tensor) -> Tensor:
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="meta", requires_grad=tensor.requires_grad)
