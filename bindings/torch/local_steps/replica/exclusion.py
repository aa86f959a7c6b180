"""Excludes from synchronization the tensors that DDP leaves to each rank: those that it ignores or does not wrap."""

from __future__ import annotations

from collections.abc import Iterable

from kvstore.bindings.torch.internals import has_delayed_all_reduce
from kvstore.bindings.torch.local_steps.replica.wrappers import Wrappers, ranks_of
from kvstore.bindings.torch.model.outside import OutsideParameters
from kvstore.bindings.torch.model.parameters import Exclude, Parameters, Source, items_of, named_tensors
from kvstore.errors import ConfigError
from kvstore.wording import setting
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel


def parameters_of(
    model: Source, exclude: Exclude, ddp: nn.Module | Iterable[nn.Module] | None, in_optimizers: OutsideParameters
) -> tuple[Parameters, Wrappers]:
    """Return the model's `Parameters` and its `Wrappers`.

    Besides `exclude`, the parameters exclude the tensors that DDP ignores, and the untrained ones outside of the
    part that it wraps. Trained ones there raise `ConfigError`, unless an empty `exclude` says to share that rest.
    """
    excluded = items_of(exclude)
    parameters = Parameters(model, excluded, outside=in_optimizers)
    wrappers = Wrappers(() if ddp is None else ddp, parameters)
    ddps = wrappers.of(parameters)

    # An explicitly empty `exclude` asks to share the tensors outside of the wrappers.
    outside = _outside_of(ddps, parameters.source) if excluded or exclude is None else []
    outside_names = _shared_names(parameters, outside)
    if trained := [name for name in outside_names if name in parameters.tensors]:
        raise ConfigError(
            f"DDP does not cover {trained[0]!r} ({len(trained)} trained parameters in all). If each rank has its own, "
            f"name them in `exclude`. To share them between the ranks, pass {setting('exclude', ())}",
            key=trained[0],
        )

    # Build the parameters again only if there is more to exclude.
    ignored = [tensor for tensor in _ignored_by(ddps) if _shared_names(parameters, [tensor])]
    if outside_names or ignored:
        parameters = Parameters(parameters.source, [*excluded, *outside, *ignored], outside=in_optimizers)
    return parameters, wrappers


def check_left_alone(parameters: Parameters, ddps: Iterable[DistributedDataParallel]) -> None:
    """Raise `ConfigError` if a DDP wrapper, narrowed to its replica, would still average an excluded parameter."""
    # A wrapper over a single process averages nothing.
    for ddp in (ddp for ddp in ddps if len(ranks_of(ddp)) > 1):
        excluded_ids = set(map(id, parameters.excluded.values())) - set(map(id, _ignored_by([ddp])))
        if names := [name for name, p in ddp.module.named_parameters() if p.requires_grad and id(p) in excluded_ids]:
            raise ConfigError(
                f"{names[0]!r} is excluded, but DDP would still average its gradient among the {len(ranks_of(ddp))} "
                "processes of this replica. Wrap only the shared layers in DDP, or before wrapping call "
                f"DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, [{names[0]!r}, ...])"
            )


def _shared_names(parameters: Parameters, parts: Iterable[nn.Module | Tensor]) -> list[str]:
    """Return the names of the tensors in these parts of the model that are not excluded."""
    wanted_ids = {id(tensor) for part in parts for _, tensor in named_tensors(part)}
    return [name for name, tensor in (parameters.tensors | parameters.frozen).items() if id(tensor) in wanted_ids]


def _ignored_by(ddps: Iterable[DistributedDataParallel]) -> list[Tensor]:
    """Return the parameters and buffers that these wrappers are set to ignore."""
    return [
        tensor
        for ddp in ddps
        for name, tensor in named_tensors(ddp.module)
        # DDP lists the parameters with a delayed all-reduce too.
        if name in ddp.parameters_to_ignore and not has_delayed_all_reduce(ddp, tensor)
    ]


def _outside_of(ddps: Iterable[DistributedDataParallel], source: Source) -> list[nn.Module | Tensor]:
    """Return the largest submodules, and the single tensors, of `source` that none of the wrappers contains.

    The list is empty if there are no wrappers.
    """
    covered = {id(tensor) for ddp in ddps for _, tensor in named_tensors(ddp.module)}

    def search(module: nn.Module) -> list[nn.Module | Tensor]:
        """Return the largest submodules and single tensors of `module` that no wrapper covers."""
        tensors = {id(tensor) for _, tensor in named_tensors(module)}
        if tensors <= covered:
            return []
        if tensors.isdisjoint(covered):
            return [module]

        # The module is partly covered, so take its own uncovered tensors, and search its children.
        own = [t for t in (*module.parameters(recurse=False), *module.buffers(recurse=False)) if id(t) not in covered]
        return [*own, *(part for child in module.children() for part in search(child))]

    if not covered:
        return []
    if isinstance(source, nn.Module):
        return search(source)
    return [tensor for _, tensor in named_tensors(source) if id(tensor) not in covered]
