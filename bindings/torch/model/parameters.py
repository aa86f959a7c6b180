"""The trainable parameters of a model, by name and without duplicates."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any, TypeGuard

import torch
from kvstore.bindings.torch.internals import (
    WRAPPER_PREFIX,
    is_ignored_by_ddp,
    local_part,
    mesh_of,
    names_that_ddp_ignores,
    version_of,
)
from kvstore.bindings.torch.model.outside import OutsideParameters
from kvstore.errors import ArrayError, ConfigError, NotSupportedError, ParameterError, nearest_first
from kvstore.values.dtypes import DTYPES
from torch import Tensor, nn
from torch.utils.weak import WeakTensorKeyDictionary

if TYPE_CHECKING:  # It is slow to import.
    from torch.distributed.tensor import DTensor

STORED_DTYPES = frozenset(getattr(torch, name) for name in DTYPES)

type Source = nn.Module | Mapping[str, Tensor] | Iterable[Any]
"""A module, a mapping, or an iterable of tensors, of (name, tensor) pairs or of an optimizer's parameter groups."""

type Exclude = Iterable[str | nn.Module | Tensor] | str | nn.Module | Tensor | None
"""Selects tensors that stay local to a rank: parameter or submodule names, shell patterns, modules or tensors."""


@dataclass
class Change:
    """The changes in a model's structure between two calls of `Parameters.refresh`, by tensor name."""

    defined: dict[str, Tensor]
    """Trained tensors that are new, were unfrozen, or have another shape or dtype."""
    replaced: dict[str, Tensor]
    """The previous tensors of names that have been given another tensor of the same shape and dtype."""
    removed: dict[str, Tensor]
    """The previous tensors of names that are no longer trained, or whose new tensor has another shape or dtype."""
    frozen: dict[str, Tensor]
    """New frozen parameters and buffers that came with the change, such as the mask of a pruned layer."""


def items_of(exclude: Exclude) -> list[Any]:
    """Return the setting `exclude` as a list. A string, a module or a tensor is one item, although it is iterable."""
    if isinstance(exclude, str | nn.Module | Tensor) or not isinstance(exclude, Iterable):
        return [] if exclude is None else [exclude]
    return list(exclude)


class Exclusion:
    """Selects the tensors that stay local to a rank: those given in `exclude`, and those that DDP is set to ignore."""

    def __init__(self, exclude: Exclude = None) -> None:
        """Store the items of `exclude`. Raise ParameterError if one is not a string, a module or a tensor."""
        self._items = items_of(exclude)
        for item in self._items:
            if not isinstance(item, str | nn.Module | Tensor):
                raise refused("exclude", repr(item), "names, shell patterns such as 'tables.*', modules or parameters")

    def check(self, source: Source, outside: Iterable[tuple[str, Tensor]] = ()) -> None:
        """Raise ParameterError if an item of `exclude` selects no tensor of `source`, and none of those `outside`."""
        named = [*_all_names(source), *outside]
        for item in self._items:
            if _selected(item, named):
                continue

            if isinstance(item, str):
                suggestions = ", ".join(map(repr, nearest_first(item, [name for name, _ in named])[:3]))
                raise refused("exclude", f"{item!r}, which matches nothing", f"names or patterns such as {suggestions}")
            raise refused("exclude", f"a {type(item).__name__} that is not in the model", "parts of the model")

    def select(self, source: Source, named: list[tuple[str, Tensor]] | None = None) -> set[int]:
        """Return the `id` of each excluded tensor of `source`.

        Pass `named`, the source's `named_tensors`, to avoid traversing the model again in every step.
        """
        # Each submodule lists the names that DDP ignores relative to itself.
        ignored = {
            f"{path}.{name}" if path else name
            for path, module in (source.named_modules() if isinstance(source, nn.Module) else ())
            for name in names_that_ddp_ignores(module)
        }

        # Names and patterns may refer to a tied tensor by any of its names.
        if named is None or ignored or self._items:
            named = _all_names(source)
        excluded_ids = {id(tensor) for name, tensor in named if name in ignored or is_ignored_by_ddp(tensor)}
        return excluded_ids | self.select_among(named)

    def select_among(self, named: list[tuple[str, Tensor]]) -> set[int]:
        """Return the `id` of each of these tensors that an item of `exclude` selects."""
        return set[int]().union(*(_selected(item, named) for item in self._items))


class Parameters:
    """A model's tensors by name. Shared (tied) tensors appear once, under their first name.

    `tensors` holds the trained parameters, including any that were frozen later. `frozen` holds the parameters that
    need no gradient, and a module's buffers. Tensors that stay local to a rank are only in `excluded`; see `Exclusion`.
    """

    def __init__(
        self,
        source: Source,
        exclude: Exclude = None,
        model: Source | None = None,
        outside: OutsideParameters | None = None,
    ) -> None:
        """Read the tensors of `source`. If that is only a part of the model, `model` is the whole.

        `exclude` refers to the whole model. The parameters that `outside` finds count as a part of it.

        Raises:
            ParameterError: There is nothing to train, a name occurs twice, an object is not a tensor, or `exclude` is
                invalid.
            ConfigError: A trained tensor is on the meta device.
        """
        source = list(source) if isinstance(source, Iterator) else source
        self._exclusion = Exclusion(exclude)
        self._model = model
        self._outside = outside

        self.excluded: dict[str, Tensor] = {}
        """Parameters and buffers that are neither broadcast nor averaged."""
        self.tensors: dict[str, Tensor] = {}
        self.frozen: dict[str, Tensor] = {}
        self.names: dict[int, str] = {}
        """The names of `tensors` by their `id`."""
        self.sparse: set[str] = set()
        """The names of the parameters whose gradients are exchanged as rows. See `SparseGradients`."""
        self.tied: set[str] = set()
        """The names of sparse embeddings that are tied to a dense layer. Their gradients are exchanged as dense."""
        self._forms: dict[str, tuple[Any, Any]] = {}
        """The shape and dtype of each trained tensor at the last `refresh`."""
        self._former: Any = WeakTensorKeyDictionary()
        """The tensors that were trained earlier, and have since been replaced or removed."""
        self._exclusion.check(source if model is None else model, self._find_outside(named_tensors(source)))
        self.refresh(source)

    def refresh(self, source: Source | None = None) -> Change | None:
        """Read the model again, or switch to another `source`. Return the `Change`, or None if there is none.

        Only changes of the trained tensors count. Raises the errors of the constructor, in which case nothing has
        changed.
        """
        source = self.source if source is None else source
        source = list(source) if isinstance(source, Iterator) else source

        # Sort the tensors into trained, frozen and excluded ones.
        tensors: dict[str, Tensor] = {}
        frozen: dict[str, Tensor] = {}
        model = source if self._model is None else self._model
        named = named_tensors(source)
        seen = self._exclusion.select(model, named if model is source else None)
        excluded = {name: tensor for name, tensor in named_tensors(model) if id(tensor) in seen} if seen else {}
        if outside := self._find_outside(named):
            seen |= self._exclusion.select_among(outside)
            excluded |= {name: tensor for name, tensor in outside if id(tensor) in seen}
            named += outside

        # `seen` starts with the excluded tensors, and also makes a tied tensor count only under its first name.
        for name, tensor in named:
            if id(tensor) in seen:
                continue
            if name in tensors or name in frozen:
                raise refused(name, "a name that occurs twice", "distinct names")
            seen.add(id(tensor))

            # A tensor that was trained stays trained even if it is frozen later. One that is not a leaf counts only at
            # first.
            is_trainable = tensor.requires_grad and (tensor.is_leaf or not self.tensors)
            (tensors if is_trainable or self.tensors.get(name) is tensor else frozen)[name] = tensor

        if not tensors and any(tensor.requires_grad for tensor in excluded.values()):
            raise refused("exclude", "all trained parameters", "at least one that the ranks share")
        if not tensors:
            raise refused("params", "no tensor that requires a gradient", "at least one")

        # Compare the trained tensors with the previous ones.
        forms = {name: (tensor.shape, tensor.dtype) for name, tensor in tensors.items()}
        defined = {name: tensor for name, tensor in tensors.items() if self._forms.get(name) != forms[name]}
        check_materialized(defined)
        gone = {name: old for name, old in self.tensors.items() if tensors.get(name) is not old}
        change = Change(
            defined=defined,
            replaced={name: old for name, old in gone.items() if name in tensors and name not in defined},
            removed={name: old for name, old in gone.items() if name not in tensors or name in defined},
            frozen={name: tensor for name, tensor in frozen.items() if name not in self.frozen},
        )

        # All checks have passed, so adopt the new state.
        self._former.update((old, True) for old in gone.values())
        self.source: Source = source
        self.tensors = tensors
        self._forms = forms
        self.excluded = excluded
        self.names = {id(tensor): name for name, tensor in tensors.items()}
        self.frozen.clear()  # Other objects hold this mapping, so update it in place.
        self.frozen.update(frozen)
        return change if defined or gone else None

    def _find_outside(self, named: list[tuple[str, Tensor]]) -> list[tuple[str, Tensor]]:
        """Return the names and tensors that the optimizers train besides the model's tensors, `named`."""
        if self._outside is None:
            return []
        known_ids = {*self.names, *map(id, self.excluded.values())}
        return self._outside.find([tensor for _, tensor in named], lambda t: id(t) in known_ids or t in self._former)

    @property
    def module(self) -> nn.Module | None:
        """The model as a module, or None if only its parameters were given."""
        for candidate in (self._model, self.source):
            if isinstance(candidate, nn.Module):
                return candidate
        return None

    def count_as_trained(self, names: Iterable[str]) -> None:
        """Add these frozen parameters to `tensors`, so that `refresh` treats them as having been frozen later.

        They also stay in `frozen` until then. Names that are not frozen are ignored.
        """
        self.tensors = self.tensors | {name: self.frozen[name] for name in names if name in self.frozen}

    def fits(self, name: str) -> bool:
        """Return whether a trained tensor still has the shape and dtype that it had at the last `refresh`."""
        return (self.tensors[name].shape, self.tensors[name].dtype) == self._forms[name]

    def names_in(self, optimizer: torch.optim.Optimizer) -> list[str]:
        """Return the names of the trained tensors that an optimizer updates."""
        tensors = [tensor for group in optimizer.param_groups for tensor in group["params"]]
        return [self.names[id(tensor)] for tensor in tensors if id(tensor) in self.names]

    def untracked(self, optimizer: torch.optim.Optimizer) -> list[Tensor]:
        """Return the optimizer's tensors that have a gradient, but are not excluded and were never in `tensors`."""
        excluded = set(map(id, self.excluded.values()))
        return [
            tensor
            for group in optimizer.param_groups
            for tensor in group["params"]
            if id(tensor) not in self.names and tensor.requires_grad and tensor.grad is not None
            if id(tensor) not in excluded and tensor not in self._former
        ]

    def gradient(self, name: str) -> Tensor:
        """Return a trained parameter's gradient, after setting it to zeros if it is None.

        For a parameter that is declared sparse, those zeros are a sparse tensor without rows.

        A tied embedding's sparse gradient is made dense.

        Raises:
            ArrayError: The parameter has changed its shape or dtype.
            NotSupportedError: The gradient is sparse, but the parameter was not declared sparse.
        """
        tensor = self.tensors[name]

        if not self.fits(name):
            shape, _ = self._forms[name]
            text = f"shape from {tuple(shape)} to {tuple(tensor.shape)}"
            raise ArrayError(
                f"parameter {name!r} has changed its {f'dtype to {tensor.dtype}' if tensor.shape == shape else text}: "
                "create a new DistributedOptimizer for the modified model, on every rank",
                key=name,
            )

        if tensor.grad is None:
            tensor.grad = _no_rows(tensor) if name in self.sparse else torch.zeros_like(tensor)
        elif tensor.grad.layout != torch.strided and name in self.tied:
            tensor.grad = tensor.grad.to_dense()
        elif tensor.grad.layout != torch.strided and name not in self.sparse:
            raise NotSupportedError(
                f"parameter {name!r} has a sparse gradient, but was not declared sparse: add "
                f"sparse_parameters=[{name!r}] to the arguments of the DistributedOptimizer or Trainer",
                key=name,
            )
        return tensor.grad

    def gradients(self) -> dict[str, Tensor]:
        """Return the `gradient` of every trained parameter by name, after `check_frozen`."""
        self.check_frozen()
        return {name: self.gradient(name) for name in self.tensors}

    def versions(self) -> dict[str, tuple[int, int]]:
        """Return each trained parameter's memory address and version counter, by which changes are detected.

        PyTorch does not count in-place changes through `data`, nor a store's writes into host memory.
        """
        return {name: (tensor.data_ptr(), version_of(tensor)) for name, tensor in self.tensors.items()}

    def check_frozen(self) -> None:
        """Raise ConfigError if a tensor in `frozen` is a leaf that requires a gradient, and so was unfrozen.

        Its gradient is not exchanged, so the ranks would diverge.
        """
        for name, tensor in self.frozen.items():
            if tensor.requires_grad and tensor.is_leaf:
                raise ConfigError(
                    f"parameter {name!r} did not require a gradient when its binding was created, so its gradient is "
                    "not exchanged: create a new DistributedOptimizer after unfreezing, on every rank"
                )

    def release_frozen(self) -> None:
        """Set the all-zero gradients of parameters that were frozen later to None, so that optimizers skip them.

        A nonzero sum is kept: some rank has not frozen the parameter and updates it, so all ranks have to.
        """
        for tensor in self.tensors.values():
            if not tensor.requires_grad and tensor.grad is not None and not tensor.grad.any():
                tensor.grad = None


def named_tensors(source: Source) -> list[tuple[str, Tensor]]:
    """Return the (name, tensor) pairs of `source`, in order. A module's buffers follow its parameters.

    Unnamed tensors are called parameter.0, parameter.1, and so on. Raises ParameterError if `source` is not a container
    of tensors, or has an item that is not a tensor.
    """
    if not isinstance(source, nn.Module | Iterable):
        raise refused("params", repr(source), "a module, or tensors, with or without names")

    items: list[Any] = []
    if isinstance(source, nn.Module):
        items = [*source.named_parameters(), *source.named_buffers()]
    elif isinstance(source, Mapping):
        items = list(source.items())
    else:
        # An item that is a mapping is an optimizer's parameter group.
        for item in [source] if isinstance(source, Tensor) else source:
            items += item["params"] if isinstance(item, Mapping) else [item]

    pairs = [item if isinstance(item, tuple) and len(item) == 2 else (None, item) for item in items]
    named = [(f"parameter.{index}" if name is None else str(name), item) for index, (name, item) in enumerate(pairs)]
    for name, tensor in named:
        if not isinstance(tensor, Tensor):
            raise refused(name, type(tensor).__name__, "a tensor")
    return named


def _all_names(source: Source) -> list[tuple[str, Tensor]]:
    """Return the (name, tensor) pairs of `source`, with a tied tensor under each of its names."""
    if isinstance(source, nn.Module):
        return [*source.named_parameters(remove_duplicate=False), *source.named_buffers(remove_duplicate=False)]
    return named_tensors(source)


def _selected(item: str | nn.Module | Tensor, named: list[tuple[str, Tensor]]) -> set[int]:
    """Return the `id` of each tensor in `named` that one item of `exclude` selects.

    A module or a tensor selects its own tensors. A string is a shell pattern for a tensor's name, with or without the
    prefixes of wrappers, or for a submodule that contains the tensor.
    """
    if not isinstance(item, str):
        return {id(tensor) for _, tensor in named_tensors(item)} & {id(tensor) for _, tensor in named}

    # A pattern may omit the prefixes of wrappers, and the name of a submodule selects everything in it.
    return {
        id(tensor)
        for name, tensor in named
        for form in (name, WRAPPER_PREFIX.sub("", name))
        if fnmatchcase(form, item) or fnmatchcase(form, f"{item}.*")
    }


def is_sharded(tensor: Tensor) -> TypeGuard[DTensor]:
    """Return whether the tensor is a DTensor."""
    return local_part(tensor) is not tensor


def is_split(tensor: Tensor) -> bool:
    """Return whether the tensor is a DTensor whose mesh has several processes."""
    mesh = mesh_of(tensor)
    return mesh is not None and mesh.size() > 1


def has_elements(tensor: Tensor) -> bool:
    """Return whether the tensor has plain dense values: it is not sparse, quantized or on the meta device."""
    return tensor.layout == torch.strided and not tensor.is_quantized and not tensor.is_meta


def check_materialized(tensors: Mapping[str, Tensor]) -> None:
    """Raise ConfigError if one of these tensors is on the meta device."""
    for name, tensor in tensors.items():
        if tensor.is_meta:
            raise ConfigError(
                f"parameter {name!r} is on the meta device, so it has no values to synchronize: make this call after "
                "the model is materialized, by model.to_empty(device=...) and loading or initializing its weights",
                key=name,
            )


def trained_tensors(parameters: Parameters) -> dict[str, Tensor]:
    """Return the `as_stored` view of each trained parameter, by name."""
    return {name: as_stored(tensor) for name, tensor in parameters.tensors.items()}


def as_stored(tensor: Tensor) -> Tensor:
    """Return a writable view of this process's elements, in a dtype that stores take.

    That is the local shard of a DTensor, pairs of reals for complex numbers, and bytes for float8 and the like.
    Dimensions made by `expand` shrink to one element.
    """
    tensor = local_part(tensor).detach()
    if not has_elements(tensor):
        return tensor

    # A stride of 0 marks an expanded dimension, whose elements share their memory.
    if 0 in tensor.stride():
        tensor = tensor[tuple(slice(None if stride else 1) for stride in tensor.stride())]
    if tensor.is_complex():
        return torch.view_as_real(tensor.conj() if tensor.is_conj() else tensor)
    return tensor if tensor.dtype in STORED_DTYPES or tensor.element_size() > 1 else tensor.view(torch.uint8)


def _no_rows(tensor: Tensor) -> Tensor:
    """Return an empty sparse COO gradient for `tensor`, with one sparse dimension."""
    ids = tensor.new_empty((1, 0), dtype=torch.int64)
    rows = tensor.new_empty((0, *tensor.shape[1:]))
    return torch.sparse_coo_tensor(ids, rows, tensor.shape, check_invariants=False)


def refused(parameter: str, value: object, allowed: str) -> ParameterError:
    """Return the ParameterError for an invalid argument: "<parameter>: got <value>, expected <allowed>"."""
    text = f"{parameter}: got {value}, expected {allowed}"
    return ParameterError(text, parameter=parameter, given=str(value), allowed=allowed)
