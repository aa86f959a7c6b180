"""Optimizers as plain data (OptimizerSpec), and as update rules that servers apply (Optimizer).

A worker sends only a name and parameters, never code, so nothing is unpickled. The built-in rules are in
`optimizer/rules` and `optimizer/adaptive`. A custom rule is a class in a module that both the training script and the
servers import::

    @register_optimizer("clipped_sgd")
    class ClippedSgd(Optimizer[OptimizerParams]):
        def create_state(self, n, dtype): return {}
        def update(self, key, shape, offset, value, grad, state, step):
            return value - self.learning_rate(key, step) * np.clip(grad, -1, 1)

Start the servers with `--import MODULE`. A rule updates one chunk at a time, unless it requests whole arrays with
`whole = True`.
"""

from __future__ import annotations

import copy
import importlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import Annotated, Any, ClassVar, TypeVar

import msgspec
import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from kvstore.errors import ConfigError, NotSupportedError, ParameterError, ServerError, UnknownNameError, nearest_first
from kvstore.optimizer.schedules import Rate, Schedule, make_schedule
from kvstore.optimizer.torch_names import ONLY_IN_TORCH, translate
from kvstore.shared_types import Key
from kvstore.validation import canonical, convert_parameters, convert_value, did_you_mean, wrong_parameter
from kvstore.values.update_terms import UpdateTerms
from kvstore.values.work import ChunkPushes

type Array = NDArray[Any]
type State = dict[str, Array]
"""The arrays that a rule keeps between updates, by name."""

ENTRY_POINT_GROUP = "gradkv.optimizers"

LAZY_UPDATE = "lazy_update"
"""An option of every rule, kept in `OptimizerSpec.params` only if False: all rows of a row-sparse key are updated."""
MULTIPLIERS = "set per-key multipliers with lr_mult and wd_mult, such as wd_mult={'*_bias': 0}"
UNSUPPORTED_MXNET_OPTIONS: Mapping[str, str] = {
    "begin_num_update": "the store counts the updates; load_optimizer_states resumes from a saved count",
    "lr_scheduler": "pass a schedule by name, such as schedule={'name': 'factor', 'step': 1000, 'factor': 0.9}",
    "param_dict": MULTIPLIERS,
    "sym": MULTIPLIERS,
}
"""Unsupported options of MXNet, which are accepted only as 0 or None, each with the advice for its error."""


class OptimizerParams(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The parameters common to all update rules, with MXNet's names. A custom rule derives its own from this class.

    Args:
        learning_rate: The learning rate, before the schedule and the multipliers. Default: 0.01.
        wd: The weight decay. Default: 0.
        rescale_grad: The factor of the gradient, which is the sum over workers; for example 1 / batch size. Default: 1.
        clip_gradient: The limit for the magnitude of each element after rescaling. Default: None, for no clipping.

    Example:
        from kvstore.optimizer import OptimizerParams

        class ClippedParams(OptimizerParams, frozen=True, kw_only=True):
            limit: float = 1.0

        print(ClippedParams(learning_rate=0.1).limit)  # 1.0
    """

    learning_rate: Rate = 0.01
    wd: Rate = 0.0
    rescale_grad: float = 1.0
    clip_gradient: Annotated[float, Meta(gt=0)] | None = None


class OptimizerSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An optimizer as plain data, which `set_optimizer` accepts. `make_spec` creates it and fills in the defaults.

    Args:
        name: The registered name of the update rule.
        params: The rule's parameters, by name.
        lr_mult: A mapping from keys or glob patterns to factors of the learning rate. An exact key takes precedence,
            then the first matching pattern. An integer key is matched as a decimal string. Default: empty.
        wd_mult: A mapping of the same form to factors of the weight decay. Default: empty.
        schedule: The learning-rate schedule. Default: None, for a constant rate.

    Example:
        import kvstore
        from kvstore.optimizer import OptimizerSpec

        spec = OptimizerSpec(name="sgd", params={"learning_rate": 0.1}, wd_mult={"*.bias": 0.0})
        kvstore.create("local").set_optimizer(spec)
    """

    name: str
    params: dict[str, float | int | str | bool]
    lr_mult: dict[str, float] = {}
    wd_mult: dict[str, float] = {}
    schedule: Schedule | None = None


class Optimizer[P: OptimizerParams](ABC):
    """The base class of the update rules that servers apply. A subclass implements `create_state` and `update`.

    A rule is immutable: everything that changes between updates is in the state and the step number. A half-precision
    key is updated through its float32 master copy, so arrays are always float32 or float64. The store creates the
    instances.

    Args:
        params: The validated parameters, an instance of the class attribute `Params`.
        spec: The specification, with the multipliers and the schedule.

    Example:
        import numpy as np
        import kvstore
        from kvstore.optimizer import Optimizer, register_optimizer

        @register_optimizer("clipped_sgd")  # servers need `gradkv launch --import MODULE`
        class ClippedSgd(Optimizer):
            def create_state(self, n, dtype):
                return {}

            def update(self, key, shape, offset, value, grad, state, step):
                return value - self.learning_rate(key, step) * np.clip(grad, -1, 1)

        kv = kvstore.create("local")
        kv.init("w", np.zeros(2))
        kv.set_optimizer("clipped_sgd", learning_rate=0.1)
        print(kv.pushpull("w", [5.0, 0.5]))  # [-0.1 -0.05]
    """

    Params: ClassVar[type[OptimizerParams]] = OptimizerParams
    whole: ClassVar[bool] = False
    """Whether the rule needs whole arrays, for example to compute norms. Each key is then stored on a single server."""
    mean: ClassVar[bool] = False
    """Whether the rule receives the mean over the workers that contributed to a round, even if the store sums."""
    pull_feedback: ClassVar[bool] = True
    """Whether the compression error of pulls is sent later. False for pseudo-gradients, which correct it."""
    _num_update = 0  # The schedule's position, if it is ahead of the key's step: see `UpdateTerms`.

    def __init__(self, params: P, spec: OptimizerSpec) -> None:
        self.params = params
        self.spec = spec

    @property
    def resumes_without_state(self) -> bool:
        """Whether the rule can continue from a checkpoint that has an update count, but none of the rule's state.

        It is False unless a subclass overrides it.
        """
        return False

    def for_round(self, pushes: Iterable[ChunkPushes]) -> Optimizer[P]:
        """Return the rule to use for one `update` of a dense key on a server. By default, that is this rule.

        Args:
            pushes: The round's pushes to each chunk of the key.
        """
        return self

    @abstractmethod
    def create_state(self, n: int, dtype: np.dtype[Any]) -> State:
        """Create the state of a chunk before its first update.

        Args:
            n: The number of elements in the chunk.
            dtype: The dtype of the values, float32 or float64.

        Returns:
            The state's arrays by name, each of shape (n,). A stateless rule returns an empty dictionary.
        """

    @abstractmethod
    def update(
        self, key: Key, shape: tuple[int, ...], offset: int, value: Array, grad: Array, state: State, step: int
    ) -> Array:
        """Return the new values of one chunk.

        Args:
            key: the key that the chunk belongs to.
            shape: the shape of the key's whole array.
            offset: the index of the chunk's first element in the flattened array.
            value: (n,) float32 or float64. Read-only, because readers may still hold it.
            grad: (n,) of the same dtype: the sum over workers, or their mean (see `mean`). May be overwritten.
            state: as returned by `create_state`. Update it in place.
            step: the number of this update of the chunk, from 1.

        Returns:
            A new array (n,) of the same dtype, which is neither `value` nor `grad`.
        """

    def checked_update(
        self, key: Key, shape: tuple[int, ...], offset: int, value: Array, grad: Array, state: State | None, step: int
    ) -> tuple[Array, State]:
        """Call `update` on one chunk, creating the state if necessary, and validate the result.

        Args:
            key: The key that the chunk belongs to.
            shape: The shape of the key's whole array.
            offset: The index of the chunk's first element in the flattened array.
            value: The chunk's values, (n,) float32 or float64.
            grad: The aggregated gradient, (n,) of the same dtype. It may be overwritten.
            state: The chunk's state, or None before the first update.
            step: The number of this update of the chunk, from 1.

        Returns:
            The new values and the state.

        Raises:
            ServerError: The rule did not return a new array with the shape and dtype of `value`. The rule's own
                exceptions propagate.
        """
        if state is None:
            state = self.create_state(value.size, value.dtype)

        # The arguments are positional, because a subclass may give the parameters other names.
        new_value = self.update(key, shape, offset, value, grad, state, step)

        if not isinstance(new_value, np.ndarray) or new_value.shape != value.shape or new_value.dtype != value.dtype:
            text = f"{value.shape} and dtype {value.dtype}"
            raise ServerError(f"update of key {key!r} must return a new array of shape {text}", key=key)
        if np.may_share_memory(new_value, value):
            text = "returned the old value's memory, which readers may still hold: return a new array"
            raise ServerError(f"update of key {key!r} {text}", key=key)
        return new_value, state

    def learning_rate(self, key: Key, step: int) -> float:
        """Return the learning rate of one update: the base rate or the schedule's, times the key's multiplier.

        Args:
            key: The key that is updated.
            step: The number of the key's update, from 1. The schedule follows the largest update count of all keys,
                which may be higher.
        """
        base = self.params.learning_rate
        schedule = self.spec.schedule
        rate = schedule.rate(base, max(step, self._num_update)) if schedule else base
        return rate * multiplier(self.spec.lr_mult, key)

    def weight_decay(self, key: Key) -> float:
        """Return the weight decay of a key: `wd` times the key's multiplier.

        Args:
            key: The key that is updated.
        """
        return self.params.wd * multiplier(self.spec.wd_mult, key)


@lru_cache(maxsize=8)
def with_terms(rule: Optimizer[Any], terms: UpdateTerms) -> Optimizer[Any]:
    """Return a version of `rule` with the `rescale_grad` and the schedule position that a push has set.

    `terms` holds those two settings. `rule` is not modified, and is returned itself if they change nothing. Recent
    results are cached.
    """
    scale = terms.rescale_grad
    if scale is not None and scale != rule.params.rescale_grad:
        rule = _rescaled(rule, scale)
    if terms.num_update:
        rule = copy.copy(rule)
        rule._num_update = terms.num_update
    return rule


@lru_cache(maxsize=8)
def _rescaled(rule: Optimizer[Any], scale: float) -> Optimizer[Any]:
    """Return a new instance of the rule whose `rescale_grad` is `scale`.

    It is constructed instead of copied, since a custom rule may derive numbers from its parameters in `__init__`.
    """
    spec = msgspec.structs.replace(rule.spec, params={**rule.spec.params, "rescale_grad": scale})
    return type(rule)(msgspec.structs.replace(rule.params, rescale_grad=scale), spec)


def multiplier(factors: Mapping[str, float], key: Key) -> float:
    """Return the factor of `key`: exact name first, then the first glob pattern that matches, else 1."""
    name = str(key)
    if name in factors:
        return factors[name]
    return next((factor for pattern, factor in factors.items() if fnmatchcase(name, pattern)), 1.0)


OPTIMIZERS: dict[str, type[Optimizer[Any]] | str] = {
    "sgd": "kvstore.optimizer.rules:Sgd",
    "nag": "kvstore.optimizer.rules:Nag",
    "adam": "kvstore.optimizer.adaptive:Adam",
    "adamw": "kvstore.optimizer.adaptive:AdamW",
    "adagrad": "kvstore.optimizer.adaptive:AdaGrad",
    "rmsprop": "kvstore.optimizer.adaptive:RmsProp",
    "signum": "kvstore.optimizer.rules:Signum",
    "diloco": "kvstore.local_steps.outer.optimizer:Diloco",
    "test": "kvstore.optimizer.rules:Test",
}
"""The registered rules by name: each a class, or 'module:Class' to be imported on first use."""

C = TypeVar("C", bound=type[Optimizer[Any]])


def register_optimizer(name: str) -> Callable[[C], C]:
    """Return a class decorator that registers a subclass of `Optimizer`, so that `set_optimizer` finds it by name.

    Both the training script and the servers must import the module that registers it. Pass `--import MODULE` to
    `gradkv launch`.

    Args:
        name: The name of the rule, which is case-insensitive.

    Returns:
        The decorator, which returns the class unchanged.

    Raises:
        ConfigError: The name is already registered, or the class is not an `Optimizer`. The decorator raises it.
    """

    def register(rule: C) -> C:
        """Add the class to `OPTIMIZERS` and return it.

        Raises ConfigError if it is no `Optimizer` or the name is taken.
        """
        if not (isinstance(rule, type) and issubclass(rule, Optimizer)):
            raise ConfigError(f"optimizer {name!r}: {rule!r} is not a subclass of kvstore.optimizer.spec.Optimizer")
        if name.lower() in OPTIMIZERS:
            taken = OPTIMIZERS[name.lower()]
            raise ConfigError(f"optimizer {name!r} is already registered, as {taken}; choose another name")
        OPTIMIZERS[name.lower()] = rule
        return rule

    return register


def _registered(name: str) -> str:
    """Return an optimizer's name in the spelling of `OPTIMIZERS`. An unknown name is only stripped and lower-cased."""
    return canonical(name.strip().lower(), OPTIMIZERS)


def find_optimizer(name: str) -> type[Optimizer[Any]]:
    """Return the class that is registered or has an entry point under `name`, importing it on first use.

    `OPTIMIZERS` is searched first, and then the entry points. The name is case-insensitive.

    Raises UnknownNameError if there is none.
    """
    entry = OPTIMIZERS.get(_registered(name))
    if entry is None:
        from importlib.metadata import entry_points  # It takes as long to import as all of gradkv.

        entry = next((found.value for found in entry_points(group=ENTRY_POINT_GROUP, name=_registered(name))), None)

    # No entry point has the name either, so suggest a similar name or PyTorch's optimizer.
    if entry is None:
        nearest = nearest_first(name, OPTIMIZERS)
        only_in_torch = _registered(name) in ONLY_IN_TORCH
        hint = (
            "; to use PyTorch's, wrap it in DistributedOptimizer."
            if only_in_torch
            else did_you_mean(name, nearest) or "."
        )
        text = (
            f"unknown optimizer {name!r}{hint} Available: {', '.join(nearest)}. Register a custom class with "
            f"@kvstore.optimizer.register_optimizer({name!r}) in a module that both the training script and the "
            "servers import (`--import MODULE`)"
        )
        raise UnknownNameError(text, name=name)

    # Built-in rules and entry points are given as 'module:Class'.
    if isinstance(entry, str):
        module, _, attribute = entry.partition(":")
        entry = getattr(importlib.import_module(module), attribute)
    assert isinstance(entry, type)
    return entry


def own_names(optimizer: str, params: Mapping[str, object]) -> dict[str, object]:
    """Return the parameters that are not None, with PyTorch's names such as `lr` replaced by the optimizer's own.

    Nothing is converted to its type, and no defaults are added. Raises UnknownNameError for an unknown optimizer.
    """
    given = {name: value for name, value in params.items() if value is not None}
    return translate(_registered(optimizer), find_optimizer(optimizer).Params.__struct_fields__, given)


def make_spec(
    optimizer: str | OptimizerSpec,
    *,
    lr_mult: Mapping[str, object] | None = None,
    wd_mult: Mapping[str, object] | None = None,
    schedule: Mapping[str, object] | Schedule | None = None,
    **params: object,
) -> OptimizerSpec:
    """Validate an optimizer's settings and fill in the defaults. Values may be strings, such as '0.1'.

    Args:
        optimizer: A registered name, or a specification whose settings the other arguments override.
        lr_mult: A mapping from keys or glob patterns to factors of the learning rate. Default: None.
        wd_mult: A mapping from keys or glob patterns to factors of the weight decay. Default: None.
        schedule: A learning-rate schedule, such as `{'name': 'cosine', 'max_update': 1000}`. The names are 'constant',
            'factor', 'multi_factor', 'poly' and 'cosine', and their parameters are MXNet's. Default: None.
        **params: The rule's parameters. All rules take `learning_rate`, `wd`, `rescale_grad`, `clip_gradient` and
            `lazy_update`, and MXNet's `multi_precision` and `param_idx2name`. `KVStore.set_optimizer` lists those of
            each built-in rule. None means not given.

    Returns:
        The complete specification.

    Raises:
        UnknownNameError: The optimizer or schedule is unknown.
        ParameterError: A parameter is unknown, of the wrong type or out of range.

    Example:
        from kvstore.optimizer import make_spec

        spec = make_spec("adam", lr=3e-4, schedule={"name": "cosine", "max_update": 1000})
        print(spec.params["learning_rate"], spec.params["beta1"])  # 0.0003 0.9
    """
    # The other arguments override a given specification. An explicit None resets a parameter to its default.
    if isinstance(optimizer, OptimizerSpec):
        lr_mult = optimizer.lr_mult if lr_mult is None else lr_mult
        wd_mult = optimizer.wd_mult if wd_mult is None else wd_mult
        schedule = optimizer.schedule if schedule is None else schedule
        unset = {name: None for name, value in params.items() if value is None}
        params = {**optimizer.params, **unset, **own_names(optimizer.name, params)}
        optimizer = optimizer.name

    if not isinstance(optimizer, str):
        allowed = "a name such as 'sgd', with its parameters as keywords; set_updater takes functions, on local stores"
        raise wrong_parameter("set_optimizer", "optimizer", optimizer, allowed)

    # Set aside the options that are not fields of the rule. Any that remain unhandled fail the conversion.
    params_class = find_optimizer(optimizer).Params
    owner = f"optimizer {optimizer!r}"
    params = own_names(optimizer, params)  # This drops None, which means not given, as in MXNet.
    options = {name: params.pop(name) for name in params.keys() - set(params_class.__struct_fields__)}
    lazy_update = convert_value(options.pop(LAZY_UPDATE, True), bool, LAZY_UPDATE, owner)
    undecayed = _take_mxnet_options(options, owner)
    checked = convert_parameters(params_class, params | options, owner)

    # A warm-up must not begin above the rate at which it ends.
    lr_schedule = None if schedule is None else make_schedule(schedule)
    if lr_schedule is not None and lr_schedule.warmup_begin_lr > lr_schedule.warmup_end(checked.learning_rate):
        end = lr_schedule.warmup_end(checked.learning_rate)
        allowed = (
            f"at most the {'learning_rate' if end == checked.learning_rate else 'final rate of the warm-up,'} {end}"
        )
        raise wrong_parameter("schedule", "warmup_begin_lr", lr_schedule.warmup_begin_lr, allowed)

    # `lazy_update` is stored only if it is False. The user's `wd_mult` overrides the entries from `param_idx2name`.
    return OptimizerSpec(
        name=_registered(optimizer),
        params={name: value for name, value in msgspec.structs.asdict(checked).items() if value is not None}
        | ({} if lazy_update else {LAZY_UPDATE: False}),
        lr_mult=_factors(lr_mult or {}, "lr_mult"),
        wd_mult=undecayed | _factors(wd_mult or {}, "wd_mult"),
        schedule=lr_schedule,
    )


def _take_mxnet_options(options: dict[str, object], owner: str) -> dict[str, float]:
    """Validate MXNet's extra options and remove them from `options`. Return the `wd_mult` entries that they imply.

    `multi_precision` has no effect: half-precision keys always have float32 master copies. `param_idx2name` sets the
    decay to 0 for all parameters except those named ..._weight and ..._gamma, under both their names and their numbers.
    An option in `UNSUPPORTED_MXNET_OPTIONS` raises ParameterError.
    """
    convert_value(options.pop("multi_precision", False), bool, "multi_precision", owner)
    for name, advice in UNSUPPORTED_MXNET_OPTIONS.items():
        if value := options.pop(name, None):
            raise wrong_parameter(owner, name, value, f"None; {advice}")

    by_index = options.pop("param_idx2name", None) or {}
    names: dict[int, str] = convert_value(by_index, dict[int, str], "param_idx2name", owner)

    # Each pair is (number, name). Both get the factor 0, since the key may be either.
    undecayed = [pair for pair in names.items() if not pair[1].endswith(("_weight", "_gamma"))]
    return {str(key): 0.0 for pair in undecayed for key in pair}


def _factors(factors: Mapping[str, object], owner: str) -> dict[str, float]:
    """Return a mapping of multipliers with string keys and float values.

    Raises ParameterError, naming the argument `owner`, unless it maps to numbers >= 0.
    """
    if not isinstance(factors, Mapping):
        allowed = "a mapping from keys or key patterns to multipliers, such as {'*.bias': 2}"
        raise wrong_parameter("optimizer", owner, factors, allowed)
    return {str(key): convert_value(factor, Rate, str(key), owner) for key, factor in factors.items()}


def check_rates(
    learning_rate: object, lr_mult: Mapping[str, object] | None
) -> tuple[float | None, dict[str, float] | None]:
    """Validate the arguments of `set_learning_rate`, and return them converted to floats. None stays None.

    Raises ParameterError if a number is negative or not finite, or `lr_mult` is not a mapping.
    """
    rate = None if learning_rate is None else convert_value(learning_rate, Rate, "learning_rate", "set_learning_rate")
    return rate, None if lr_mult is None else _factors(lr_mult, "multipliers")


def with_learning_rate(
    spec: OptimizerSpec, learning_rate: object = None, lr_mult: Mapping[str, object] | None = None
) -> OptimizerSpec:
    """Return `spec` with another learning rate, other multipliers, or both. None leaves a setting as it is.

    The result is a new specification, validated by `make_spec`. A given `lr_mult` replaces all earlier multipliers of
    the learning rate.

    Raises NotSupportedError if a learning rate is given and `spec` has a schedule.
    """
    if learning_rate is None:
        return make_spec(spec, lr_mult=lr_mult)
    if spec.schedule is not None:
        raise NotSupportedError(
            "set_learning_rate: the optimizer has a learning-rate schedule, which determines the rate; call "
            "set_optimizer without `schedule` to set it manually"
        )
    return make_spec(spec, lr_mult=lr_mult, learning_rate=learning_rate)


def create_optimizer(spec: OptimizerSpec) -> Optimizer[Any]:
    """Build the update rule of `spec`, validating it again because it may come from the network or a file."""
    checked = make_spec(spec)
    rule_class = find_optimizer(checked.name)

    # Leave out `lazy_update`, which is in the specification but is not a field of the rule's parameters.
    params = {name: value for name, value in checked.params.items() if name in rule_class.Params.__struct_fields__}
    return rule_class(convert_parameters(rule_class.Params, params, f"optimizer {checked.name!r}"), checked)


def spec_to_json(spec: OptimizerSpec) -> str:
    """Serialize a spec as JSON for the wire. Equal specs give equal texts."""
    return msgspec.json.encode(spec).decode()


def spec_from_json(text: str | bytes) -> OptimizerSpec:
    """Parse a spec from the JSON of a message or a checkpoint. Raises ParameterError if it is malformed.

    The rule's name and parameters are not checked against the rule here; `create_optimizer` does that.
    """
    try:
        return msgspec.json.decode(text, type=OptimizerSpec)
    except (msgspec.MsgspecError, RecursionError, UnicodeError) as error:
        raise ParameterError(f"invalid optimizer specification: {error}", parameter="spec") from error
