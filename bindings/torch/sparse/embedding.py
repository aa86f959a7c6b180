"""`ServerEmbedding` and `ServerEmbeddingBag`: tables that exist only on the parameter servers.

The only parameter of such a module is its `anchor`, which has no elements. It ties the table to PyTorch's life cycle:
autograd accumulates into it in `backward` but not in `torch.autograd.grad`, `zero_grad` removes its gradient, and the
table takes part in a round whenever an optimizer that has it steps.
"""

from __future__ import annotations

import copy
import logging
import math
import threading
import weakref
from collections.abc import Iterable, Mapping
from functools import cache, partial
from typing import Any

import torch
from kvstore.bindings.torch.communication.store import Store, open_store
from kvstore.bindings.torch.internals import backward_pass_id
from kvstore.bindings.torch.model.parameters import refused
from kvstore.bindings.torch.sparse.table import Table
from kvstore.errors import ArrayError, ConfigError
from kvstore.optimizer.spec import make_spec
from kvstore.store import KVStore
from kvstore.values.seeded import SeededTable
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

log = logging.getLogger("kvstore")

SUSPICIOUS = 1000
"""After this many gradients without a step, the user is warned."""

_TRAINED: set[weakref.ref[ServerEmbedding]] = set()
_REGISTERING = threading.Lock()
"""`cache` alone lets two threads make the first call, and each hook would then run twice per step."""


class ServerEmbedding(nn.Module):  # type: ignore[misc]  # torch is not read by mypy
    """An embedding table that is stored and updated on the parameter servers. No worker ever holds all of it::

        model.items = ServerEmbedding(10_000_000, 64, "adagrad", {"learning_rate": 0.1})
        optimizer = DistributedOptimizer(torch.optim.AdamW(model.parameters()), model.named_parameters())

    `forward` pulls the rows of its batch, and `backward` collects their gradients. When an optimizer that has this
    module's parameters steps, they are pushed, and the table's own optimizer applies the mean over all workers. All
    ranks create their tables in the same order and step equally often; they may call `forward` any number of times.

    The table is not in `state_dict`. Periodic checkpoints and `kvstore.save` include it.
    """

    def __init__(
        self,
        num_embeddings: int,
        embedding_dim: int,
        optimizer: str,
        optimizer_params: Mapping[str, Any] | None = None,
        *,
        padding_idx: int | None = None,
        init_std: float = 1.0,
        seed: int | None = None,
        name: str | None = None,
        kvstore: Store = "dist_sync",
        scaler: Any = None,
        device: Any = None,
        dtype: torch.dtype | None = None,
    ) -> None:
        """Args:
            optimizer: the name of a store's optimizer, such as 'sgd', 'adagrad' or 'adam'. It updates only the rows
                that a step has touched, unless it is given `lazy_update=False`.
            optimizer_params: its arguments, as for `KVStore.set_optimizer`.
            padding_idx: a row that reads as zeros and gets no gradient.
            init_std: the standard deviation of the initial values, which are normally distributed.
            seed: from which the servers generate them. None draws one from PyTorch's generator. Rank 0's is used.
            name: the table's key is 'table/NAME'. By default, tables are numbered in the order of creation.
            kvstore: a store, or the name of one.
            scaler: the GradScaler, if one is used. Without it, the servers would get scaled gradients.
            device, dtype: of the output. `dtype` is also the table's; `to` changes only the output.

        Raises:
            ParameterError, UnknownNameError: name the argument, what was given and what is allowed.
        """
        super().__init__()
        for argument, size in (("num_embeddings", num_embeddings), ("embedding_dim", embedding_dim)):
            if not hasattr(size, "__index__") or size < 1:
                raise refused(argument, repr(size), "an integer >= 1")
        if padding_idx is not None and padding_idx not in range(-num_embeddings, num_embeddings):
            raise refused("padding_idx", repr(padding_idx), f"None or a row id below {num_embeddings}")
        if not isinstance(init_std, int | float) or not 0 <= init_std < math.inf:
            raise refused("init_std", repr(init_std), "a finite number >= 0")
        if not isinstance(optimizer, str):
            raise refused("optimizer", repr(optimizer), "the name of a store's optimizer, such as 'adagrad'")
        if not isinstance(optimizer_params, Mapping | None):
            raise refused("optimizer_params", repr(optimizer_params), "a mapping such as {'learning_rate': 0.1}")
        if scaler is not None and not hasattr(scaler, "get_scale"):
            raise refused("scaler", repr(scaler), "a torch.amp.GradScaler")
        spec = make_spec(optimizer, **(optimizer_params or {}))
        self.num_embeddings = int(num_embeddings)
        self.embedding_dim = int(embedding_dim)
        self.padding_idx = None if padding_idx is None else int(padding_idx) % self.num_embeddings
        self.scaler = scaler
        self.anchor = nn.Parameter(torch.empty(0, device=device, dtype=dtype))
        seed = int(torch.randint(2**62, (), device="cpu")) if seed is None else seed
        like = torch.empty(0, dtype=self.anchor.dtype, device="cpu")
        initial = SeededTable((self.num_embeddings, self.embedding_dim), "normal", init_std, seed, like)
        self._table: Table | None = Table(open_store(kvstore), name, initial, spec)
        self._trains = True
        self._hooked: weakref.ref[Tensor] | None = None
        self._computed: dict[int, list[tuple[Tensor, Tensor]]] = {}
        """Gradients by autograd's graph task, until that accumulates into the anchor."""
        self._warned: set[str] = set()
        with _REGISTERING:
            _register_hooks()
        _TRAINED.add(weakref.ref(self, _TRAINED.discard))

    @property
    def kvstore(self) -> KVStore:
        return self._connected().store

    @property
    def key(self) -> str:
        """The table's key in `kvstore`."""
        return self._connected().key

    def forward(self, input: Tensor) -> Tensor:
        """Return the row of each id. Raises ArrayError if an id is not an integer or is out of range."""
        positions, rows, padding = self._look_up(input)
        return nn.functional.embedding(positions, rows, padding)

    def set_learning_rate(self, learning_rate: float) -> None:
        """Set the learning rate of the table's optimizer. Every rank calls it between the same two steps.

        It waits until the last step of all ranks has been applied, with the previous rate.
        """
        self._connected().set_learning_rate(learning_rate)

    def step(self) -> None:
        """Push the gradients since the last step. Call it on every rank, and only if no optimizer has this module."""
        table = self._connected()
        self._follow_zero_grad()
        self._computed.clear()
        if self._trains and (self.anchor.requires_grad or table.passes):
            table.push()

    def extra_repr(self) -> str:
        padding = "" if self.padding_idx is None else f", padding_idx={self.padding_idx}"
        return f"{self.num_embeddings}, {self.embedding_dim}{padding}"

    def __getstate__(self) -> dict[str, Any]:
        """A connection cannot be pickled, so the loaded module has no table."""
        return {**super().__getstate__(), "_table": None, "_trains": False, "_hooked": None, "_computed": {}}

    def __deepcopy__(self, memo: dict[int, Any]) -> ServerEmbedding:
        """The copy reads the same table, and does not train it."""
        other = memo[id(self)] = type(self).__new__(type(self))
        other.__setstate__({**copy.deepcopy(self.__getstate__(), memo), "_table": self._table})
        return other

    def _look_up(self, ids: Tensor) -> tuple[Tensor, Tensor, int | None]:
        """Run `_pull` eagerly, also within a compiled model."""
        pull = torch.compiler.disable(self._pull) if torch.compiler.is_compiling() else self._pull
        found: tuple[Tensor, Tensor, int | None] = pull(ids)
        return found

    def _pull(self, ids: Tensor) -> tuple[Tensor, Tensor, int | None]:
        """Pull the distinct rows. Return each id's position among them, the rows, and the padding row's position."""
        table = self._connected()
        if not isinstance(ids, Tensor) or ids.dtype not in (torch.int32, torch.int64):
            given = getattr(ids, "dtype", type(ids).__name__)
            raise ArrayError(f"ids for {table.key!r} must be a tensor of int64 or int32, got {given}", key=table.key)
        distinct, positions = ids.unique(return_inverse=True)
        distinct = distinct.to("cpu", torch.int64)
        rows = table.pull(distinct)
        padding = None
        if self.padding_idx is not None and (found := (distinct == self.padding_idx).nonzero()).numel():
            padding = int(found)
            rows[padding] = 0
        rows = rows.to(self.anchor.device, self.anchor.dtype)
        if self._trains and self.anchor.requires_grad and torch.is_grad_enabled():
            self._watch_anchor()
            rows = rows + self.anchor.sum().to(rows.dtype)  # adds zero
            rows.register_hook(partial(self._note_gradient, distinct))
        return positions.to(rows.device), rows, padding

    def _watch_anchor(self) -> None:
        """`load_state_dict(assign=True)` and others replace the anchor, so each forward pass checks for its hook."""
        if self._hooked is None or self._hooked() is not self.anchor:
            self._hooked = weakref.ref(self.anchor)
            self.anchor.register_post_accumulate_grad_hook(partial(_accumulate, weakref.ref(self)))
        device = self.anchor.device.type
        in_half = torch.is_autocast_enabled(device) and torch.get_autocast_dtype(device) == torch.float16
        if in_half and self.scaler is None:
            self._warn("%r is trained under float16 autocast: if a GradScaler is used, pass it as scaler=")

    def _note_gradient(self, ids: Tensor, gradient: Tensor | None) -> None:
        self._follow_zero_grad()
        if gradient is not None:
            self._computed.setdefault(backward_pass_id(), []).append((ids, gradient.detach()))

    def _accumulate(self) -> None:
        table = self._connected()
        for ids, on_device in self._computed.pop(backward_pass_id(), ()):
            gradient = on_device.to("cpu", torch.promote_types(on_device.dtype, torch.float32))
            kept = torch.ones_like(ids, dtype=torch.bool) if self.padding_idx is None else ids != self.padding_idx
            if self.scaler is not None and self.scaler.is_enabled():
                gradient = gradient / self.scaler.get_scale()
                kept &= gradient.isfinite().all(1)  # the scaler does not see these rows, so it may not skip the step
            table.add(ids[kept], gradient[kept])
        if table.passes >= SUSPICIOUS:
            self._warn("%r collects gradients but does not step: give this module's parameters to an optimizer")

    def _follow_zero_grad(self) -> None:
        if self.anchor.grad is None:
            self._connected().discard()

    def _connected(self) -> Table:
        if self._table is None:
            raise ConfigError(
                "this ServerEmbedding was unpickled and has no table: create the module again, and restore the table "
                "from a checkpoint of the store"
            )
        return self._table

    def _warn(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            log.warning(text, self.key)


class ServerEmbeddingBag(ServerEmbedding):
    """A `ServerEmbedding` that reduces bags of rows, as `torch.nn.EmbeddingBag` does.

    `mode` and `include_last_offset` are as there. The other arguments are those of `ServerEmbedding`.
    """

    def __init__(self, *args: Any, mode: str = "mean", include_last_offset: bool = False, **kwargs: Any) -> None:
        if mode not in ("sum", "mean", "max"):
            raise refused("mode", repr(mode), "'sum', 'mean' or 'max'")
        super().__init__(*args, **kwargs)
        self.mode = mode
        self.include_last_offset = include_last_offset

    def forward(self, input: Tensor, offsets: Tensor | None = None, per_sample_weights: Tensor | None = None) -> Tensor:
        """Return one row for each bag."""
        positions, rows, padding = self._look_up(input)
        return nn.functional.embedding_bag(
            positions,
            rows,
            None if offsets is None else offsets.to(positions),
            mode=self.mode,
            per_sample_weights=per_sample_weights,
            include_last_offset=self.include_last_offset,
            padding_idx=padding,
        )


def tables_among(tensors: Iterable[Tensor]) -> list[ServerEmbedding]:
    """Return the modules whose anchors are among these parameters."""
    modules = [module for reference in list(_TRAINED) if (module := reference()) is not None]
    anchors = {id(module.anchor): module for module in modules}
    return [anchors.pop(id(tensor)) for tensor in tensors if id(tensor) in anchors] if anchors else []


def scale_gradients(tensors: Iterable[Tensor], factor: float) -> None:
    """Multiply the gradients of the tables among these parameters. Call it before missing gradients become zeros."""
    for module in tables_among(tensors):
        module._follow_zero_grad()
        if factor != 1:
            module._connected().scale(factor)


def _accumulate(reference: weakref.ref[ServerEmbedding], anchor: Tensor) -> None:
    if (module := reference()) is not None:
        module._accumulate()


def _tables_of(optimizer: torch.optim.Optimizer) -> list[ServerEmbedding]:
    return tables_among(tensor for group in optimizer.param_groups for tensor in group["params"])


def _before_step(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    """This runs before the hook of a `DistributedOptimizer`, which replaces a missing gradient by zeros."""
    for module in _tables_of(optimizer):
        module._follow_zero_grad()


def _after_step(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    for module in _tables_of(optimizer):
        module.step()


@cache
def _register_hooks() -> None:
    """The hooks run eagerly, also within a compiled optimizer step."""
    register_optimizer_step_pre_hook(torch.compiler.disable(_before_step))
    register_optimizer_step_post_hook(torch.compiler.disable(_after_step))
