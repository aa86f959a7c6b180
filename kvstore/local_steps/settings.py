"""`Settings`: the single declaration of the settings of local steps.

Parsing, the launcher's check, the comparison among workers, the guard against assignment and the table in the reference
are all derived from it. To add a setting, declare it here, add it to the signatures that list their settings
explicitly, and run `scripts/tools/settings_table.py`. A test compares the signatures with the declaration.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from enum import Flag, auto
from functools import cached_property
from typing import TYPE_CHECKING, Annotated, Any, Literal, get_type_hints

from msgspec import Meta

from kvstore.compression.policy import AUTO, RAW, CompressionPolicy
from kvstore.compression.registry import Setting, codec_class, params_to_strings, parse_params, type_name
from kvstore.errors import ParameterError, nearest_first
from kvstore.local_steps.outer.optimizer import (
    Merge,
    is_auto_scaled,
    outer_optimizer,
    with_auto_scale,
)
from kvstore.optimizer.rules import Decay
from kvstore.optimizer.schedules import Rate
from kvstore.optimizer.spec import OptimizerSpec
from kvstore.shared_types import Key
from kvstore.units import SECONDS
from kvstore.validation import convert_value, wrong_parameter

OUTLIER_FACTOR = 30.0
"""The default `outlier_factor`: the multiple of the median norm at which a pseudo-gradient counts as faulty.

Healthy workers' norms differ far less. `scripts/tools/pseudo_gradient_norms.py` measures them.
"""

type Delay = int | Literal["auto"]
type Interval = int | Literal["auto"]
type AutoScaleSetting = bool | Literal["diversity"] | None
type _Positive = Annotated[int, Meta(ge=1)]


class Interface(Flag):
    """Flags for the APIs through which a user can give a setting."""

    ARRAYS = auto()
    """`kvstore.LocalSteps`."""
    TORCH = auto()
    """PyTorch's `LocalSteps`, and accelerate's `use_local_steps`."""
    TRAINER = auto()
    LIGHTNING = auto()
    LAUNCH = auto()
    """`--local-steps-option`. Its values reach other machines in the join token, so they must be plain data."""

    CALLBACKS = TRAINER | LIGHTNING
    BINDINGS = TORCH | CALLBACKS
    ALL = ARRAYS | BINDINGS | LAUNCH


@dataclass(frozen=True)
class Declaration:
    """The metadata of one setting.

    Attributes:
        default: The value if the user gives none.
        meaning: The setting's description in the table of docs/how_to/local_steps.md.
        interfaces: The APIs that accept the setting.
        must_match: Whether all workers need the same value.
        allowed: The description of the valid values in errors, where the type would describe them poorly.
        is_converted: Whether the field's annotation validates and converts the value. Otherwise the code that uses the
            value validates it.
    """

    default: Any
    meaning: str
    interfaces: Interface = Interface.ALL
    must_match: bool = False
    allowed: str | None = None
    is_converted: bool = True


def _setting(default: Any, meaning: str, interfaces: Interface = Interface.ALL, **options: Any) -> Any:
    """Return a dataclass field with this default, whose metadata holds the setting's `Declaration`."""
    declaration = Declaration(default, meaning, interfaces, **options)

    # A factory is used because `dataclass` refuses a mutable default, such as a dict.
    return field(default_factory=lambda: default, metadata={"declaration": declaration})


@dataclass(frozen=True)
class Settings:
    """The validated settings of one `LocalSteps`, as a frozen dataclass. Create it with `parse`.

    The constructor itself validates only `delay`, and the codec is checked separately by `check_codec`.
    """

    sync_every: _Positive | Literal["auto"] = _setting(
        100,
        'optimizer steps between rounds, or [`"auto"`](scaling.md#the-length-of-a-round)',
        must_match=True,
        allowed="an integer >= 1, or 'auto'",
    )
    delay: Delay = _setting(
        None,
        'steps that [overlap with a round](#overlapping-rounds-with-training), or `"auto"`. `None` means 0, or '
        '`"auto"` with `sync_every="auto"`',
        must_match=True,
        is_converted=False,
    )
    fragments: _Positive | None = _setting(
        None,
        'groups of parameters that synchronize in turn. `None` means 1, or 3 if `delay="auto"` needs them',
        must_match=True,
    )
    outer_lr: Rate | None = _setting(
        None, "the learning rate of the [outer optimizer](#the-outer-optimizer)", must_match=True
    )
    outer_momentum: Decay | None = _setting(None, "the outer optimizer's Nesterov momentum", must_match=True)
    outer_merge: Merge | None = _setting(
        None, 'the [merge](#the-outer-optimizer): `"scaled"`, `"spectral"` or `"mean"`', must_match=True
    )
    auto_scale: AutoScaleSetting = _setting(
        None,
        "[scales the job to its machines](scaling.md#when-it-applies). `None` means on under PyTorch, unless an "
        "`outer_*` setting is given",
        must_match=True,
    )
    compression_params: Setting | None = _setting(
        AUTO,
        "the [codec](codecs.md), or `None`. For a slow upload, consider [SparseLoCo](codecs.md#sparseloco)",
        must_match=True,
        is_converted=False,
    )
    balance: bool | None = _setting(
        None,
        "lets [slower workers](scaling.md#stragglers) take fewer steps. `None` means on with "
        '`sync_every="auto"` and shared data, if the loop allows it',
        must_match=True,
    )
    round_deadline: Annotated[float, Meta(gt=0, le=1e9), SECONDS.meta] | None = _setting(
        None, "how long a round waits for [late workers](internet.md#late-workers)", must_match=True
    )
    outlier_factor: Annotated[float, Meta(gt=1)] | None = _setting(
        OUTLIER_FACTOR,
        "the threshold for [faulty workers](failures.md#faulty-workers), or `None`",
        must_match=True,
    )
    cpu_offload: bool = _setting(False, "keeps rounds [off the GPU](gpus.md#local-steps)")
    run_name: str | None = _setting(
        None,
        "identifies one of [several training runs](checkpoints.md#several-training-runs-in-one-script)",
        Interface.ARRAYS | Interface.BINDINGS,
    )
    kvstore: Any = _setting(
        "dist_sync", "a synchronous store, or the name of one", Interface.TORCH | Interface.TRAINER, is_converted=False
    )
    replica_size: _Positive | None = _setting(
        None,
        "the [processes per replica](#machines-with-several-gpus). `None` means those of one "
        "machine, or 1 in a job of one machine",
        Interface.BINDINGS,
    )
    auto_resume: bool = _setting(
        True,
        "`False` refuses to train from a periodic checkpoint, for a framework that resumes from its own",
        Interface.BINDINGS,
    )
    exclude: Any = _setting(
        None,
        "[parameters that belong to one rank](#parameters-that-belong-to-one-rank)",
        Interface.BINDINGS | Interface.LAUNCH,
        is_converted=False,
    )
    weight_copies: Any = _setting(
        None,
        "the [optimizer's copies of the weights](#optimizers-that-copy-the-weights)",
        Interface.BINDINGS | Interface.LAUNCH,
        is_converted=False,
    )
    sync_frozen: bool | None = _setting(
        True,
        "`False` skips the initial broadcast of frozen parameters and buffers. `None` broadcasts them only in "
        "[one group](../begin/concepts.md#launching-a-job). The Trainer's callback defaults to `None`",
        Interface.BINDINGS | Interface.LAUNCH,
    )
    detect_edits: bool = _setting(
        True,
        "`False` turns off [edit detection](../reference/model_changes.md#how-edits-are-detected)",
        Interface.BINDINGS | Interface.LAUNCH,
    )
    share_data: bool | None = _setting(
        None,
        "[divides the data](data.md) among the machines. `None` means on under `gradkv launch`. Other loops call the "
        "method of this name",
        Interface.CALLBACKS | Interface.LAUNCH,
    )
    divide_accumulation: bool | None = _setting(
        None,
        "[divides the gradient accumulation](scaling.md#dividing-the-accumulation). `None` means on with "
        "`share_data` and `auto_scale`. With `True`, `max_steps` stands for samples",
        Interface.CALLBACKS | Interface.LAUNCH,
    )
    divide_batch: bool | None = _setting(
        None,
        "also [splits a device's batch](scaling.md#dividing-the-accumulation). `None` means on under the Trainer, for "
        "losses that are known to be sums over samples",
        Interface.CALLBACKS | Interface.LAUNCH,
    )
    gather_within_replica: bool = _setting(
        False, "limits the accelerator's collectives within a training step to the replica", Interface.TRAINER
    )

    def __post_init__(self) -> None:
        """Validate and resolve `delay`."""
        object.__setattr__(self, "delay", check_delay(self.delay, self.sync_every))

    @classmethod
    def parse(cls, given: Mapping[str, Any], interface: Interface, owner: str = "LocalSteps") -> Settings:
        """Validate and convert the settings that a user has `given`, as values or as text, and return them.

        Call `check_codec` separately, because a codec may be registered after a callback has been created.

        Args:
            given: The values by name. A `sync_every` of None means its default.
            interface: The API that received them, which determines the valid names.
            owner: The name of that API in error messages.

        Raises:
            ParameterError: A name is unknown, or a value is invalid.
        """
        valid_names = names_of(interface)
        for name in given:
            if name not in valid_names:
                # The settings abbreviate "learning rate", which a comparison of letters would not find.
                listed = ", ".join(nearest_first(name.replace("learning_rate", "lr"), valid_names))
                message = f"{owner} has no setting {name!r}; available, closest first: {listed}"
                raise ParameterError(message, parameter=name)

        values = {
            name: _converted(name, value, owner)
            for name, value in given.items()
            if not (name == "sync_every" and value is None)
        }

        # Check the combinations of settings.
        settings = cls(**values)
        settings.check_fragments()
        for name in ("divide_accumulation", "divide_batch"):
            if getattr(settings, name) and not settings.share_data:
                raise wrong_parameter(owner, name, True, "False, unless share_data is True too")
        return settings

    def with_setting(self, name: str, value: object) -> Settings:
        """Return a validated copy in which the setting `name` has `value`. Raises `ParameterError` if it is invalid.

        The new value is converted as `parse` would, and `check_codec` is run on the copy.
        """
        settings = replace(self, **{name: _converted(name, value, "LocalSteps")})
        settings.check_codec()
        return settings

    def values_of(self, names: Iterable[str]) -> dict[str, Any]:
        """Return the values of the settings with these names, by name."""
        return {name: getattr(self, name) for name in names}

    def check_fragments(self, arrays: int | None = None) -> None:
        """Raise `ParameterError` if `fragments` exceeds a fixed `sync_every` or the number of `arrays`.

        Each fragment needs a step of its own, and at least one array.
        """
        limits = [limit for limit in (self.sync_every, arrays) if isinstance(limit, int)]
        if limits:
            convert_value(self.fragments or 1, Annotated[int, Meta(ge=1, le=min(limits))], "fragments", "LocalSteps")

    def check_codec(self) -> None:
        """Raise `ParameterError` if the codec is invalid, or conflicts with the outer optimizer or `round_deadline`.

        It also refuses `divide_accumulation` without `auto_scale`.
        """
        # Building the outer optimizer validates the codec.
        _ = self.outer

        # The division needs the scaling. Name the setting that prevents it.
        if self.divide_accumulation and not self.is_scaled:
            cause = next(
                (f"{outer_setting} and any other outer_* setting" for outer_setting in self._outer_settings), None
            )
            cause = "auto_scale=False" if self.auto_scale is False else cause or "a codec with error feedback"
            allowed = f"False with {cause}, since it needs the default scaling of the outer optimizer"
            raise wrong_parameter("LocalSteps", "divide_accumulation", True, allowed)

        # A codec that accumulates cannot do without a late worker's push.
        if self.round_deadline is None or self.compression_params is None:
            return
        for params in CompressionPolicy.parse(self.compression_params).all_params():
            if codec_class(params.type).accumulates:
                allowed = f"None with the codec {params.type}, which needs the push of every worker in every round"
                raise wrong_parameter("LocalSteps", "round_deadline", self.round_deadline, allowed)

    @cached_property
    def outer(self) -> OptimizerSpec:
        """The specification of the outer optimizer. Reading it raises `ParameterError` if the settings conflict.

        It is built by `outer_optimizer` from the `outer_*` settings, `sync_every` and the codec, has `auto_scale`
        applied, and is cached.
        """
        outer = outer_optimizer(
            self.outer_lr, self.outer_momentum, self.sync_every, self.compression_params, self.outer_merge
        )
        return with_auto_scale(outer, self.auto_scale)

    @property
    def _outer_settings(self) -> list[str]:
        """The names of the `outer_*` settings that the user has given."""
        return [name for name in ("outer_lr", "outer_momentum", "outer_merge") if getattr(self, name) is not None]

    @property
    def is_scaled(self) -> bool:
        """Whether the outer optimizer has `auto_scale`. Only then can the job divide the script's step."""
        return is_auto_scaled(self.outer)

    @property
    def may_split(self) -> bool:
        """Whether the schedule chooses the number of fragments: `fragments` is unset, and `delay` is "auto"."""
        return self.fragments is None and self.delay == "auto"

    @property
    def may_have_fragments(self) -> bool:
        """Whether the model has several fragments, now or after a split."""
        return self.may_split or (self.fragments or 1) > 1

    def values_to_compare(self, keys: Sequence[Key] = ()) -> dict[str, object]:
        """Return the values that must be equal on all workers, by name, with defaults resolved to their effect.

        With several fragments, the result includes a checksum of `keys`, the names of the model's arrays in order.
        """
        values = {name: getattr(self, name) for name, declaration in DECLARATIONS.items() if declaration.must_match}

        # Compare the effective values, so that a default equals the same value given explicitly.
        outer_params = self.outer.params
        codec = RAW if self.compression_params is None else parse_params(self.compression_params)
        values |= {
            "fragments": "auto" if self.may_split else self.fragments or 1,
            "balance": bool(self.balance),
            "outer_lr": outer_params["learning_rate"],
            "outer_momentum": outer_params["momentum"],
            "outer momentum warm-up": outer_params.get("momentum_warmup"),
            "outer_merge": outer_params.get("merge") or "mean",
            "auto_scale": self.is_scaled,
            "compression_params": params_to_strings(codec) | {"type": type_name(codec)},
        }

        # Arrays are assigned to fragments by position, so their order must match too.
        if keys and (self.fragments or 1) > 1:
            values["checksum of the arrays' names and order"] = zlib.crc32(json.dumps(keys).encode())
        return values


DECLARATIONS: dict[str, Declaration] = {one.name: one.metadata["declaration"] for one in fields(Settings)}
"""The `Declaration` of each setting, by its name."""
_TYPES = get_type_hints(Settings, include_extras=True)
"""The annotation of each setting with its constraints, which validates and converts the setting's values."""


def names_of(interface: Interface) -> list[str]:
    """Return the names of the settings that `interface` accepts."""
    return [name for name, declaration in DECLARATIONS.items() if interface in declaration.interfaces]


def settings_among(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries of `arguments` whose names are settings.

    A constructor passes its `locals()`, so that it need not list its settings a second time.
    """
    return {name: value for name, value in arguments.items() if name in DECLARATIONS}


def _converted(name: str, value: object, owner: str) -> Any:
    """Return `value` converted to the type of the setting `name`, or raise `ParameterError`.

    The value is returned unchanged if the declaration leaves its validation to other code.
    """
    declaration = DECLARATIONS[name]
    if not declaration.is_converted:
        return value

    try:
        return convert_value(value, _TYPES[name], name, owner)
    except ParameterError:
        if declaration.allowed is None:
            raise
        raise wrong_parameter(owner, name, value, declaration.allowed) from None


def check_delay(delay: object, sync_every: Interval) -> Delay:
    """Validate the `delay` setting for this `sync_every`, and return it as a number of steps or "auto".

    None means "auto" with `sync_every="auto"`, and otherwise 0. With `sync_every="auto"` the only valid number is 0,
    and with a fixed one it must be less than `sync_every`. Other values raise `ParameterError`.
    """
    if delay is None:
        return "auto" if sync_every == "auto" else 0
    if isinstance(delay, str) and delay.strip().lower() == "auto":
        return "auto"

    if sync_every == "auto":
        if delay not in (0, "0"):
            raise wrong_parameter("LocalSteps", "delay", delay, "'auto' or 0 with sync_every='auto'")
        return 0

    try:
        steps: int = convert_value(delay, Annotated[int, Meta(ge=0, lt=sync_every)], "delay", "LocalSteps")
    except ParameterError:
        allowed = f"'auto', or an integer in [0, {sync_every}): fewer steps than sync_every"
        raise wrong_parameter("LocalSteps", "delay", delay, allowed) from None
    return steps


class FixedSettings:
    """A mixin that refuses assignments to settings without a setter, which would only create unused attributes."""

    if not TYPE_CHECKING:  # A type checker that saw `__setattr__` would accept any name.

        def __setattr__(self, name: str, value: object) -> None:
            """Set the attribute, but raise `AttributeError` if it is a setting that has no property setter.

            Subclasses outside `kvstore` are exempt, and a method may be replaced by another callable.
            """
            # A script's subclass may keep attributes of its own under these names.
            if name in DECLARATIONS and type(self).__module__.partition(".")[0] == "kvstore":
                member = getattr(type(self), name, None)
                wraps_method = callable(member) and callable(value)  # A test or a profiler may do this.
                if not wraps_method and getattr(member, "fset", None) is None:
                    remedy = f"pass {name}={value!r} when you create it"
                    if name.startswith(("share_data", "divide_")) and hasattr(type(self), "share_data"):
                        remedy = "call its method share_data"
                    raise AttributeError(f"{type(self).__name__}.{name} cannot be assigned: {remedy}")
            super().__setattr__(name, value)
