"""Names a model's parameters, and finds their gradients in the flat tensor of a DDP bucket."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping
from fnmatch import fnmatchcase
from typing import Any, NoReturn

from kvstore.bindings.torch.ddp.reduce.plan import GradientSpec
from kvstore.bindings.torch.model.parameters import refused
from kvstore.compression.policy import FLOATS
from kvstore.errors import ConfigError, NotSupportedError, nearest_first
from kvstore.values.dtypes import DTYPES
from torch import Tensor, nn

type Hook = Callable[[Any, Any], Any]
"""A DDP communication hook: (state, torch.distributed.GradBucket) -> a future of the bucket's buffer."""
type Patterns = str | Iterable[str]


def hook_factory[Factory: Callable[..., Any]](factory: Factory) -> Factory:
    """Make `register_comm_hook` raise a clear error if it is given `factory` itself instead of its result.

    This replaces the `__signature__` of `factory`, and returns the same function. DDP looks up the parameter 'bucket'
    in a hook's signature before it ever calls the hook, and would raise KeyError.
    """
    name = factory.__name__

    class Parameters(dict[str, inspect.Parameter]):
        """A signature's parameters, which raise an explanatory error when DDP looks up 'bucket'."""

        def __missing__(self, key: str) -> NoReturn:
            """Raise `ParameterError`, which says to call the factory, for 'bucket', and `KeyError` for other names."""
            if key == "bucket":
                raise refused("hook", f"the function {name}", f"its result: register_comm_hook(None, {name}(...))")
            raise KeyError(key)

    class Signature(inspect.Signature):
        """A signature whose `parameters` explain the mistake of registering the factory as a hook."""

        @property
        def parameters(self) -> Mapping[str, inspect.Parameter]:  # type: ignore[override]
            """The signature's parameters, in a dict that raises an explanatory error if 'bucket' is looked up."""
            return Parameters(super().parameters)

    factory.__signature__ = Signature.from_callable(factory)  # type: ignore[attr-defined]
    return factory


class ParameterNames:
    """Maps parameters to their names, and knows which of them are exempt from compression.

    DDP does not give names to hooks. Without a model, parameters are numbered in order of first appearance, which is
    the same on all ranks.
    """

    def __init__(self, model: nn.Module | None = None, exempt: Patterns = ()) -> None:
        """Read the names from `model`, and match them against the glob patterns in `exempt`.

        Raises ParameterError if `exempt` is given without a model, or if a pattern matches no parameter.
        """
        patterns = list(exempt) if isinstance(exempt, Iterable) and not isinstance(exempt, str) else [exempt]
        if not isinstance(model, nn.Module) and (model is not None or patterns):
            given = model if model is None else type(model).__name__
            raise refused("model", given, "the module that is trained, whose parameter names `exempt` refers to")

        # A tied parameter has several names. Patterns may match any of them, but the first one identifies it.
        if isinstance(model, nn.parallel.DistributedDataParallel):
            model = model.module
        named = {} if model is None else dict(model.named_parameters(remove_duplicate=False))
        self.is_numbered = model is None
        self._names: dict[Tensor, str] = {}  # Tensors hash by identity.
        for name, parameter in named.items():
            self._names.setdefault(parameter, name)

        self.exempt: set[str] = set()
        for pattern in patterns:
            matches = [name for name in named if isinstance(pattern, str) and fnmatchcase(name, pattern)]
            if not matches:
                suggestions = ", ".join(map(repr, nearest_first(str(pattern), list(named))[:3]))
                raise refused(
                    "exempt", repr(pattern), f"a pattern that matches a parameter's name, such as {suggestions}"
                )
            self.exempt.update(self._names[named[name]] for name in matches)

    def name(self, parameter: Tensor) -> str:
        """Return a parameter's name, or the first name of a tied one.

        Without a model, a new parameter is assigned the next name of the form `ddp.<number>`. With a model, this raises
        ConfigError if the model does not have the parameter.
        """
        if self.is_numbered:
            return self._names.setdefault(parameter, f"ddp.{len(self._names)}")
        if parameter not in self._names:
            raise ConfigError(
                f"DDP trains a parameter of shape {tuple(parameter.shape)} that the hook's `model` did not have when "
                f"the hook was created: pass the module that DDP wraps, after any change to its parameters"
            )
        return self._names[parameter]

    def gradient(self, name: str, shape: Iterable[int], flat: Tensor) -> GradientSpec:
        """Return the `GradientSpec` that describes parameter `name`, with the dtype of the bucket `flat`.

        Raises NotSupportedError for a dtype that cannot be averaged.
        """
        shape = tuple(shape)
        dtype = str(flat.dtype).removeprefix("torch.")
        if dtype not in FLOATS:
            raise NotSupportedError(
                f"parameter {name!r} of shape {shape} has a gradient of {dtype}; only float16, bfloat16, float32 and "
                f"float64 are averaged: train it in one of these",
                key=name,
            )
        return GradientSpec(name, shape, DTYPES[dtype], name in self.exempt)

    def read(self, bucket: Any) -> tuple[Tensor, list[GradientSpec]]:
        """Return a bucket's buffer as real numbers, and descriptions of the gradients that lie in it, in order.

        `bucket.gradients()` is not usable here: it ignores strides, and covers only half of a complex gradient. A
        sparse gradient has a bucket of its own, which is not read here. Raises the errors of `name` and `gradient`.
        """
        flat = bucket.buffer().detach()
        parameters = bucket.parameters()
        names = [self.name(parameter) for parameter in parameters]
        flat = flat.view(flat.real.dtype) if flat.is_complex() else flat
        gradients = [self.gradient(*pair, flat) for pair in zip(names, map(_shape_in_memory, parameters), strict=True)]

        if sum(gradient.n for gradient in gradients) != flat.numel():
            text = f"the bucket size of {flat.numel()} does not match the total size of its parameters {names}"
            raise NotSupportedError(text, key=names[0])
        return flat, gradients


Names = ParameterNames
"""The name of that class in hooks and DDP models that were pickled with gradkv 0.9 or earlier."""


def _shape_in_memory(parameter: Tensor) -> tuple[int, ...]:
    """Return the shape that the parameter's gradient has in a DDP bucket.

    A permuted but dense parameter, such as a channels-last one, has its dimensions in memory order. A complex
    parameter's last dimension is doubled.
    """
    # Sorting the dimensions by decreasing stride gives their order in memory.
    order = sorted(range(parameter.dim()), key=parameter.stride, reverse=True)
    permuted = parameter.detach().permute(order)
    is_permuted = permuted.is_contiguous() and not parameter.is_contiguous()
    shape = tuple(permuted.shape if is_permuted else parameter.shape)
    if parameter.is_complex():
        return (*shape[:-1], 2 * shape[-1]) if shape else (2,)
    return shape
