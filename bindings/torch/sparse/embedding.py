"""`ServerEmbedding` and `ServerEmbeddingBag`: tables that exist only on the parameter servers.

The only parameter of such a module is its `anchor`, which has no elements. It ties the table to PyTorch's life cycle:
autograd accumulates into it in `backward` but not in `torch.autograd.grad`, `zero_grad` removes its gradient, and the
table takes part in a round whenever an optimizer that has it steps.
"""

from __future__ import annotations

import copy
import math
import threading
import weakref
from collections.abc import Iterable, Mapping
from functools import cache, partial
from typing import Any

import torch
from kvstore.bindings.torch.communication.store import Store, open_store
from kvstore.bindings.torch.internals import backward_pass_id, before_unscaling
from kvstore.bindings.torch.model.parameters import refused
from kvstore.bindings.torch.sparse.table import ServerTable
from kvstore.errors import ArrayError, ConfigError
from kvstore.optimizer.spec import make_spec
from kvstore.store import KVStore
from kvstore.values.seeded import SeededTable
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

MAX_PASSES_WITHOUT_STEP = 1000
"""The number of backward passes whose gradients a table may collect. After that, it evidently has no optimizer."""

_TRAINED: set[weakref.ref[ServerEmbedding]] = set()
"""Weak references to the modules that train a table, which the global optimizer hooks search."""
_REGISTERING = threading.Lock()
"""The lock around `_register_hooks`.

`cache` alone lets two threads make the first call, and each hook would then run twice per step.
"""


class ServerEmbedding(nn.Module):
    """An embedding table that is stored and updated on the parameter servers. No worker ever holds all of it.

    `forward` pulls the rows of its batch, and `backward` collects their gradients. When an optimizer that has this
    module's parameters steps, the gradients are pushed, and the table's own optimizer applies their mean over all
    workers. All ranks create their tables in the same order and step equally often; they may call `forward` any number
    of times.

    The table is not in `state_dict`. Periodic checkpoints and `kvstore.save` include it. The module's only parameter
    is `anchor`, which has no elements, and ties the table to the optimizer's steps.

    Args:
        num_embeddings: The number of rows.
        embedding_dim: The number of elements in a row.
        optimizer: The name of a store optimizer, such as "sgd", "adagrad" or "adam". It updates only the rows that a
            step has touched, unless it is given `lazy_update=False`.
        optimizer_params: The parameters of that optimizer, such as `{"learning_rate": 0.1}`. Default: None, which uses
            the optimizer's defaults.
        padding_idx: The id of a row that reads as zeros and gets no gradient. A negative id counts from the end.
            Default: None.
        init_std: The standard deviation of the initial values, which are normally distributed. Default: 1.0.
        seed: The seed from which the servers generate the initial values. Rank 0's seed is used. Default: None, which
            draws a seed from PyTorch's generator.
        name: The table is stored under the key "table/NAME". Default: None, which numbers the tables in the order of
            creation.
        kvstore: A store, or the name of one. Default: "dist_sync".
        scaler: The `GradScaler`, if the script uses one. Without it, the servers would get scaled gradients. Default:
            None.
        device: The device of the output. Default: None, which is PyTorch's default device.
        dtype: The dtype of the table and of the output. A later `to` changes only the output's. Default: None, which is
            PyTorch's default dtype.

    Raises:
        ParameterError: An argument is invalid, or another table has this name.
        UnknownNameError: The optimizer or the store is not registered.

    Example:
        # gradkv launch -n 2 -- python example.py
        import torch
        from kvstore.bindings.torch import DistributedOptimizer, ServerEmbedding

        items = ServerEmbedding(100_000, 16, "adagrad", {"learning_rate": 0.1})
        model = torch.nn.Sequential(items, torch.nn.Linear(16, 1))
        optimizer = DistributedOptimizer(torch.optim.AdamW(model.parameters()), model.named_parameters())

        for step in range(10):
            optimizer.zero_grad()
            model(torch.randint(100_000, (32,))).square().mean().backward()
            optimizer.step()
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
        """Validate the arguments, create the table on the servers, and register for the global optimizer hooks."""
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

        # The servers generate the initial values from the seed. `like` only gives them their dtype.
        seed = int(torch.randint(2**62, (), device="cpu")) if seed is None else seed
        like = torch.empty(0, dtype=self.anchor.dtype, device="cpu")
        initial = SeededTable((self.num_embeddings, self.embedding_dim), "normal", init_std, seed, like)
        self._table: ServerTable | None = ServerTable(open_store(kvstore), name, initial, spec)

        self._trains = True
        """Whether this module pushes gradients to the table. It is False in copies and unpickled modules."""
        self._hooked: weakref.ref[Tensor] | None = None
        """The anchor that has this module's autograd hook, if any."""
        self._computed: dict[int, list[tuple[Tensor, Tensor]]] = {}
        """The row ids and gradients of each running backward pass, until that pass accumulates into the anchor."""
        self._passes = 0
        """The number of backward passes whose gradients the table has collected."""
        self._is_autocast = False
        """Whether the last forward pass ran under float16 autocast."""

        with _REGISTERING:
            _register_hooks()
        _TRAINED.add(weakref.ref(self, _TRAINED.discard))

    @property
    def kvstore(self) -> KVStore:
        """The store that holds the table."""
        return self._connected().store

    @property
    def key(self) -> str:
        """The table's key in `kvstore`."""
        return self._connected().key

    def forward(self, input: Tensor) -> Tensor:
        """Pull the rows of a batch of ids from the servers.

        Args:
            input: The row ids, as an int64 or int32 tensor of any shape.

        Returns:
            The rows, with the shape `(*input.shape, embedding_dim)`.

        Raises:
            ArrayError: An id is not an integer, or is out of range.
        """
        positions, rows, padding = self._look_up(input)
        return nn.functional.embedding(positions, rows, padding)

    def set_learning_rate(self, learning_rate: float) -> None:
        """Set the learning rate of the table's optimizer. Every rank calls it between the same two steps.

        It waits until the last step of all ranks has been applied, with the previous rate.

        Args:
            learning_rate: A finite number >= 0.

        Raises:
            ParameterError: The rate is negative or not finite.
        """
        self._connected().set_learning_rate(learning_rate)

    def step(self) -> None:
        """Push the gradients since the last step. Call it on every rank, and only if no optimizer has this module."""
        table = self._connected()
        self._follow_zero_grad()
        self._computed.clear()

        # A frozen table is skipped, unless it has collected gradients (`passes` counts them) before it was frozen.
        if self._trains and (self.anchor.requires_grad or table.passes):
            table.push()

    def extra_repr(self) -> str:
        """Return the table's size and padding row, for the module's `repr`."""
        padding = "" if self.padding_idx is None else f", padding_idx={self.padding_idx}"
        return f"{self.num_embeddings}, {self.embedding_dim}{padding}"

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for pickling, without the table, because a connection cannot be pickled.

        The unpickled module does not train, and raises ConfigError when it is used.
        """
        state = super().__getstate__()  # type: ignore[no-untyped-call]
        return {**state, "_table": None, "_trains": False, "_hooked": None, "_computed": {}}

    def __deepcopy__(self, memo: dict[int, Any]) -> ServerEmbedding:
        """Return a copy that reads the same table, but does not train it."""
        other = memo[id(self)] = type(self).__new__(type(self))
        state = {**copy.deepcopy(self.__getstate__(), memo), "_table": self._table}
        other.__setstate__(state)  # type: ignore[no-untyped-call]
        return other

    def _look_up(self, ids: Tensor) -> tuple[Tensor, Tensor, int | None]:
        """Return the result of `_pull`, which runs eagerly even within a compiled model."""
        pull = torch.compiler.disable(self._pull) if torch.compiler.is_compiling() else self._pull
        result: tuple[Tensor, Tensor, int | None] = pull(ids)
        return result

    def _pull(self, ids: Tensor) -> tuple[Tensor, Tensor, int | None]:
        """Pull the distinct rows of `ids`, and hook their gradient if the table is being trained.

        Returns:
            Each id's position among the rows, the rows, and the position of the padding row, or None if it is not among
            them.
        """
        table = self._connected()
        if not isinstance(ids, Tensor) or ids.dtype not in (torch.int32, torch.int64):
            given = getattr(ids, "dtype", type(ids).__name__)
            raise ArrayError(f"ids for {table.key!r} must be a tensor of int64 or int32, got {given}", key=table.key)

        # Each row is pulled once, however often its id occurs.
        distinct, positions = ids.unique(return_inverse=True)
        distinct = distinct.to("cpu", torch.int64)
        rows = table.pull(distinct)

        # The padding row reads as zeros, whatever the servers hold.
        padding = None
        if self.padding_idx is not None and (matches := (distinct == self.padding_idx).nonzero()).numel():
            padding = int(matches)
            rows[padding] = 0
        rows = rows.to(self.anchor.device, self.anchor.dtype)

        if self._trains and self.anchor.requires_grad and torch.is_grad_enabled():
            self._watch_anchor()
            rows = rows + self.anchor.sum().to(rows.dtype)  # This adds zero, and makes the rows depend on the anchor.
            rows.register_hook(partial(self._note_gradient, distinct))
        return positions.to(rows.device), rows, padding

    def _watch_anchor(self) -> None:
        """Make sure that the anchor has the hook that accumulates gradients, and note whether it is autocast.

        `load_state_dict(assign=True)` and others replace the anchor, so each forward pass checks for its hook.
        """
        if self._hooked is None or self._hooked() is not self.anchor:
            self._hooked = weakref.ref(self.anchor)
            self.anchor.register_post_accumulate_grad_hook(partial(_accumulate, weakref.ref(self)))

        device = self.anchor.device.type
        self._is_autocast = torch.is_autocast_enabled(device) and torch.get_autocast_dtype(device) == torch.float16

    def _note_gradient(self, ids: Tensor, gradient: Tensor | None) -> None:
        """Keep the gradient of the rows `ids` until the running backward pass accumulates into the anchor.

        This is the autograd hook of the pulled rows. It first discards collected gradients that `zero_grad` has
        cleared. None is ignored.
        """
        self._follow_zero_grad()
        if gradient is not None:
            self._computed.setdefault(backward_pass_id(), []).append((ids, gradient.detach()))

    def _accumulate(self) -> None:
        """Add the gradients of the running backward pass to the table's next push.

        They are moved to the CPU, and the padding row is dropped. With a scaler they are unscaled, and non-finite rows
        are dropped. Raises ConfigError after more than `MAX_PASSES_WITHOUT_STEP` passes.
        """
        table = self._connected()
        self._passes = self._passes + 1 if table.passes else 1
        for ids, on_device in self._computed.pop(backward_pass_id(), ()):
            dtype = torch.promote_types(on_device.dtype, torch.float32)
            gradient = on_device.to("cpu", dtype)
            kept = torch.ones_like(ids, dtype=torch.bool) if self.padding_idx is None else ids != self.padding_idx
            if self.scaler is not None and self.scaler.is_enabled():
                gradient = gradient / self.scaler.get_scale()

                # The scaler does not see these rows, so it may not skip the step.
                kept &= gradient.isfinite().all(1)
            table.add(ids[kept], gradient[kept])

        if self._passes > MAX_PASSES_WITHOUT_STEP:
            raise ConfigError(
                f"{self.key!r} collects gradients but does not step: give this module's parameters to an optimizer, or "
                "freeze them with requires_grad_(False)"
            )

    def _follow_zero_grad(self) -> None:
        """Discard the table's collected gradients if the anchor has no gradient, as after `zero_grad`."""
        if self.anchor.grad is None:
            self._connected().discard()

    def _connected(self) -> ServerTable:
        """Return the table. Raise ConfigError if this module was unpickled, and so has none."""
        if self._table is None:
            raise ConfigError(
                "this ServerEmbedding was unpickled and has no table: create the module again, and restore the table "
                "from a checkpoint of the store"
            )
        return self._table


class ServerEmbeddingBag(ServerEmbedding):
    """A `ServerEmbedding` that reduces bags of rows, as `torch.nn.EmbeddingBag` does.

    Args:
        *args: The positional arguments of `ServerEmbedding`: `num_embeddings`, `embedding_dim`, `optimizer` and
            `optimizer_params`.
        mode: How the rows of a bag are reduced: "sum", "mean" or "max". Default: "mean".
        include_last_offset: Whether `offsets` has one more entry, which marks the end of the last bag. Default: False.
        **kwargs: The keyword arguments of `ServerEmbedding`: `padding_idx`, `init_std`, `seed`, `name`, `kvstore`,
            `scaler`, `device` and `dtype`.

    Raises:
        ParameterError: An argument is invalid, or another table has this name.
        UnknownNameError: The optimizer or the store is not registered.

    Example:
        import torch
        from kvstore.bindings.torch import ServerEmbeddingBag

        bags = ServerEmbeddingBag(1000, 16, "sgd", {"learning_rate": 0.1}, mode="sum", kvstore="local")
        outputs = bags(torch.tensor([1, 2, 4, 5, 4]), offsets=torch.tensor([0, 2]))  # two bags
        outputs.square().mean().backward()
        bags.step()  # no optimizer has this module
    """

    def __init__(self, *args: Any, mode: str = "mean", include_last_offset: bool = False, **kwargs: Any) -> None:
        """Validate `mode`, and create the table on the servers as `ServerEmbedding` does."""
        if mode not in ("sum", "mean", "max"):
            raise refused("mode", repr(mode), "'sum', 'mean' or 'max'")
        super().__init__(*args, **kwargs)
        self.mode = mode
        self.include_last_offset = include_last_offset

    def forward(self, input: Tensor, offsets: Tensor | None = None, per_sample_weights: Tensor | None = None) -> Tensor:
        """Pull the rows of a batch of ids from the servers, and reduce each bag to one row.

        Args:
            input: The row ids, as int64 or int32: a matrix with one bag in each row, or a vector with `offsets`.
            offsets: The position in a vector `input` at which each bag starts. Default: None.
            per_sample_weights: A factor for each id, with the shape of `input`. It needs `mode="sum"`. Default: None.

        Returns:
            One row for each bag, with the shape `(bags, embedding_dim)`.

        Raises:
            ArrayError: An id is not an integer, or is out of range.
        """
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
    """Return the `ServerEmbedding` modules whose anchors, their empty parameters, are among `tensors`, each once.

    Only modules that the constructor created in this process are found, not their copies.
    """
    modules = [module for reference in list(_TRAINED) if (module := reference()) is not None]
    anchors = {id(module.anchor): module for module in modules}
    return [anchors.pop(id(tensor)) for tensor in tensors if id(tensor) in anchors] if anchors else []


def scale_gradients(tensors: Iterable[Tensor], factor: float) -> None:
    """Multiply the collected gradients of the tables whose anchors are among `tensors` by `factor`.

    Call it before missing gradients become zeros, because it first discards the gradients that `zero_grad` has cleared.
    """
    for module in tables_among(tensors):
        module._follow_zero_grad()
        if factor != 1:
            module._connected().scale(factor)


def _accumulate(reference: weakref.ref[ServerEmbedding], anchor: Tensor) -> None:
    """Call `_accumulate` of the referenced module, if it is still alive. This is the anchor's autograd hook."""
    if (module := reference()) is not None:
        module._accumulate()


def _tables_of(optimizer: torch.optim.Optimizer) -> list[ServerEmbedding]:
    """Return the `ServerEmbedding` modules whose anchors are among the optimizer's parameters."""
    return tables_among(tensor for group in optimizer.param_groups for tensor in group["params"])


def _before_step(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    """Before an optimizer's step, discard the gradients of its tables that `zero_grad` has cleared.

    This runs before the hook of a `DistributedOptimizer`, which replaces a missing gradient by zeros.
    """
    if getattr(optimizer, "grad_scale", None) is not None:  # A fused optimizer unscales the gradients itself.
        _check_scaler(optimizer)
    for module in _tables_of(optimizer):
        module._follow_zero_grad()


def _check_scaler(optimizer: torch.optim.Optimizer) -> None:
    """Raise ConfigError if a `GradScaler` unscales for an optimizer whose tables cannot unscale their own gradients."""
    for module in _tables_of(optimizer):
        if module._is_autocast and module.scaler is None:
            raise ConfigError(f"a GradScaler has scaled the gradients of {module.key!r}: pass it as scaler=")


def _after_step(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    """After an optimizer's step, push the gradients of the tables whose anchors it has."""
    for module in _tables_of(optimizer):
        module.step()


@cache
def _register_hooks() -> None:
    """Register `_before_step` and `_after_step` for all optimizers of this process, once.

    The hooks run eagerly, also within a compiled optimizer step.
    """
    before_unscaling(_check_scaler)
    register_optimizer_step_pre_hook(torch.compiler.disable(_before_step))
    register_optimizer_step_post_hook(torch.compiler.disable(_after_step))
