"""`LocalSteps`: DiLoCo for a PyTorch model."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from kvstore.bindings.torch.parameters import Parameters, Source
from kvstore.bindings.torch.states import KeptStates
from kvstore.bindings.torch.store import BindingKeys, Compression, Store, broadcast_tensors, open_store
from kvstore.compression.policy import AUTO
from kvstore.optimizer.local_steps import LocalSteps as ArrayLocalSteps
from kvstore.store import KVStore
from kvstore.values.arrays import Template, like
from kvstore.values.dtypes import NDArray
from torch import Tensor, nn

log = logging.getLogger("kvstore")


class LocalSteps:
    """Lets workers train on their own and meet once in `sync_every` steps (DiLoCo, arXiv 2311.08105)::

        inner = torch.optim.AdamW(model.parameters())
        local = LocalSteps(model, sync_every=100)
        local.keep(inner)                                   # in snapshots, if the job takes any
        for images, labels in loader:                       # this worker's part of the data
            loss(model(images), labels).backward()
            inner.step()
            inner.zero_grad()
            local.step()                                    # every 100th call is a round

    All ranks create it at the same point of the program, start with rank 0's values, and call `step` equally often.
    Each worker has its own optimizer, whose state carries over from round to round. Buffers, such as BatchNorm's
    statistics, start equal and are not synchronised afterwards.
    """

    def __init__(
        self,
        model: Source,
        every: int | None = None,
        kvstore: Store = "dist_sync",
        compression_params: Compression | None = AUTO,
        learning_rate: float | None = None,
        momentum: float | None = None,
        delay: int = 0,
        fragments: int = 1,
        balance: bool = False,
        *,
        sync_every: int | None = None,
        outer_lr: float | None = None,
        outer_momentum: float | None = None,
    ) -> None:
        """Args:
            model: a module, or parameters with or without names. Those that need no gradient are not exchanged.
            kvstore: a synchronous store, or the name of one; no other binding may use it.

        The other parameters, and errors: as `kvstore.LocalSteps`.
        """  # fmt: skip
        self._parameters = Parameters(model)
        store = open_store(kvstore)
        keys = BindingKeys(store)
        keys.claim_optimizer()
        self._local = ArrayLocalSteps(
            store, self._tensors(), every, sync_every=sync_every, outer_lr=outer_lr, outer_momentum=outer_momentum,
            learning_rate=learning_rate, momentum=momentum, compression_params=compression_params,
            delay=delay, fragments=fragments, balance=balance,
        )  # fmt: skip
        broadcast_tensors(store, self._parameters.fixed)
        self._kept_states = KeptStates(keys, self._parameters, replicated=False)
        self._just_resumed = bool(store.joined_at) and not store.replaces
        if isinstance(model, nn.Module):
            self._kept_states.add(model)

    def keep(self, *holders: Any) -> None:
        """Include more of this worker's state in snapshots than the model's buffers: `local.keep(inner, scheduler)`.

        It takes whatever has `state_dict` and `load_state_dict`, and in a resumed job loads their state. Call it before
        the first step; from then on, call `step` after theirs.
        """
        self._kept_states.add(*holders)

    @property
    def kvstore(self) -> KVStore:
        return self._local.kvstore

    @property
    def steps(self) -> int:
        """The number of steps completed so far; see `kvstore.LocalSteps.steps`."""
        return self._local.steps

    def step(self) -> None:
        """To be called after each step of the optimizer; waits for the other workers once in `every` calls.

        Raises:
            ConfigError: a parameter was frozen at first and is trained now. Else as `kvstore.LocalSteps.step`.
        """
        if self._just_resumed and not any(hasattr(holder, "param_groups") for holder in self._kept_states.holders):
            log.warning("this worker's optimizer begins afresh: local.keep(optimizer) lets snapshots keep its state")
        self._just_resumed = False
        self._parameters.check_fixed()
        self._local.step(self._tensors())
        if self.steps % self._local.every == 0:
            self._kept_states.round_ended()

    def state_dict(self) -> dict[str, Any]:
        """What this worker has to remember; see `kvstore.LocalSteps.state_dict` for what has to be saved beside it."""
        state = self._local.state_dict()
        return state | {"sent": {key: like(_host_template(array), array) for key, array in state["sent"].items()}}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Go on from `state_dict`; see `kvstore.LocalSteps.load_state_dict`."""
        self._local.load_state_dict(state)

    def _tensors(self) -> dict[str, Tensor]:
        return {name: tensor.detach() for name, tensor in self._parameters.tensors.items()}


def _host_template(array: NDArray) -> Template:
    """Describe a CPU tensor of this array's shape and type. By default `torch.load` refuses NumPy arrays."""
    return Template(array.shape, array.dtype, "torch", "cpu")
