"""Finds codecs by their names, and turns parameters that are given as text into typed ones.

Built-ins are named as 'module:Class' and imported on first use. A third party registers its codec with an
entry point of the group `gradkv.codecs`: name = 'package.module:Class'.
"""

from __future__ import annotations

import importlib
import inspect
import json
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from types import MappingProxyType
from typing import Literal, cast

import msgspec

from kvstore.compression.codec import Codec, Params, parameter_error
from kvstore.errors import ConfigError, UnknownNameError, nearest_first
from kvstore.parameters import convert_parameters

ENTRY_POINTS = "gradkv.codecs"

_CODECS: dict[str, str | type[Codec]] = {
    "none": "kvstore.compression.codecs.none:NoneCodec",
    "balanced": "kvstore.compression.codecs.balanced:Balanced",
    "eden": "kvstore.compression.codecs.eden:Eden",
    "drive": "kvstore.compression.codecs.eden:Drive",
    "2bit": "kvstore.compression.codecs.twobit:TwoBit",
    "qsgd": "kvstore.compression.codecs.qsgd:Qsgd",
    "topsum": "kvstore.compression.codecs.qsgd:Topsum",
    "fp16": "kvstore.compression.codecs.rounded:Fp16",
    "bf16": "kvstore.compression.codecs.rounded:Bf16",
    "fp8": "kvstore.compression.codecs.rounded:Fp8",
    "int8": "kvstore.compression.codecs.rounded:Int8",
    "1bit": "kvstore.compression.codecs.onebit:OneBit",
    "topk": "kvstore.compression.codecs.sparse:TopK",
    "randomk": "kvstore.compression.codecs.randomk:RandomK",
    "terngrad": "kvstore.compression.codecs.qsgd:TernGrad",
    "natural": "kvstore.compression.codecs.natural:Natural",
    "dgc": "kvstore.compression.codecs.sparse:Dgc",
    "ef21": "kvstore.compression.codecs.sparse:Ef21",
    "powersgd": "kvstore.compression.codecs.powersgd:PowerSgd",
    "sparseloco": "kvstore.compression.codecs.sparseloco:SparseLoco",
}

AUTO_MEANS: Mapping[str, object] = MappingProxyType({"type": "balanced", "bits": 2})
"""What the type `auto` stands for, in pushes and in pulls: it costs no accuracy and needs no tuning."""

_FOR_PUSHES_ALONE = ("error_feedback", "momentum", "on_nonfinite", "pull", "warmup_rounds")


def register(name: str, codec: str | type[Codec]) -> None:
    """Add a codec: its class, or 'module:Class' to be imported on first use.

    Raises:
        ConfigError: the name is taken.
    """
    if name in _CODECS:
        raise ConfigError(f"the codec {name!r} is registered already, as {_CODECS[name]!r}; choose another name")
    _CODECS[name] = codec


def known_names() -> list[str]:
    """Every name that `codec_class` accepts, entry points included."""
    return sorted({*_CODECS, *_entry_points()})


def codec_class(name: str) -> type[Codec]:
    """The class registered under `name`; else an UnknownNameError that lists the known names, nearest first."""
    target = _CODECS.get(name) or _entry_points().get(name)
    if target is None:
        near = nearest_first(name, ["auto", *known_names()])
        text = (
            f"compression type {name!r} is not registered; did you mean {near[0]!r}? Known are {', '.join(near)}. "
            f"Codecs of other packages appear once the package is installed (entry point group {ENTRY_POINTS!r})"
        )
        raise UnknownNameError(text, name=name)
    if isinstance(target, str):
        module, _, member = target.partition(":")
        target = cast(type[Codec], getattr(importlib.import_module(module), member))
    if not issubclass(target, Codec) or inspect.isabstract(target):
        from kvstore.compat.codecs import adapt_codec

        return adapt_codec(target)
    return target


@cache
def make_codec(params: Params) -> Codec:
    """The codec of these parameters; ParameterError if they contradict each other."""
    codec = codec_class(params.type)(params)
    feedback_enabled(codec)
    return codec


@cache
def codec_named(name: str) -> Codec:
    """The codec with default parameters: it decodes payloads of this name, whatever they were encoded with."""
    return codec_class(name)()


def feedback_enabled(codec: Codec) -> bool:
    """Whether error feedback is wrapped around this codec; ParameterError if it is asked for although it diverges."""
    setting = codec.params.error_feedback
    if setting == "on" and not codec.takes_feedback:
        allowed = f"auto or off with {codec.params.type}: its error can exceed its input, so feedback diverges"
        if "scaled" in codec.params.__struct_fields__:
            allowed += "; scaled=true makes it fit for that"
        raise parameter_error("error_feedback", "on", allowed)
    return codec.feedback if setting == "auto" else setting == "on"


def parse_params(mapping: Mapping[str, object], *, top_level: bool = True) -> Params:
    """Return typed parameters for a mapping of texts or values, such as {'type': '2bit', 'threshold': '0.5'}.

    Args:
        mapping: `type` names the codec, the rest are its parameters. {'type': 'auto'} means `balanced` with 2 bits,
            for pushes and for pulls; 'bits' changes both, and further parameters may stand beside it.
        top_level: refuse the type `none`, which is for single keys.

    Raises:
        ParameterError: a parameter is unknown, missing, of a wrong type or out of range.
        UnknownNameError: no codec has this type.
    """
    if not isinstance(mapping, Mapping):
        allowed = "a mapping such as {'type': '2bit', 'threshold': 0.5}"
        raise parameter_error("compression", mapping, allowed)
    fields = dict(mapping)
    if fields.get("type") == "auto":
        fields = {**AUTO_MEANS, **fields, "type": AUTO_MEANS["type"]}
        both = {"type": fields["type"], "bits": fields["bits"]}
        fields.setdefault("pull", "auto" if str(fields["bits"]) == "1" else both)  # one bit does not suit pulls
    name = fields.pop("type", None)
    if not isinstance(name, str):
        raise parameter_error("type", name, "the name of a codec, one of " + ", ".join(known_names()))
    if top_level and name == "none":
        allowed = (
            "a codec: 'none' is for single keys. Raw is what there is without, or after clear_gradient_compression()"
        )
        raise parameter_error("type", name, allowed)
    pull = parse_pull(fields.pop("pull", "none"))
    params = convert_parameters(codec_class(name).params_type, fields, f"the codec {name}")
    params = msgspec.structs.replace(params, pull=pull)
    make_codec(params)
    return params


def parse_pull(pull: object) -> Params | Literal["none"]:
    """The parameters by which pulled values are encoded, from what a user wrote for `pull`.

    Args:
        pull: `none`, `auto`, the name of a codec, or a mapping such as {'type': 'qsgd', 'bits': 8}, also as JSON text.

    Raises:
        ParameterError: the codec does not suit pulls, or a parameter is wrong or has a meaning for pushes alone.
        UnknownNameError: no codec has this name.
    """
    if pull == "none":
        return "none"
    setting = pull
    if isinstance(pull, str):
        try:
            setting = json.loads(pull) if pull.startswith("{") else {"type": pull}
        except ValueError:
            raise parameter_error("pull", pull, allowed_for_pulls()) from None
    if not isinstance(setting, Mapping):
        raise parameter_error("pull", pull, allowed_for_pulls())
    for name in _FOR_PUSHES_ALONE:
        if name in setting:
            raise parameter_error("pull", pull, f"a codec without {name!r}, which is a parameter of pushes")
    params = parse_params({"pull": "none", **setting}, top_level=False)
    if params.type == "none":
        return "none"
    codec = make_codec(params)
    if not codec.suits_pulls:
        reason = (
            "relies on a residual at the sender, which costs pulled values 48 to 83 points of accuracy"
            if codec.feedback
            else "changes pulled values too much with these parameters"
        )
        raise parameter_error("pull", pull, f"{allowed_for_pulls()}: {params.type} {reason}")
    return params


def allowed_for_pulls() -> str:
    """Say what the parameter `pull` may be: the codecs that suit pulls with their default parameters."""
    codecs = []
    for name in list(_CODECS):
        with suppress(ImportError):  # a third party's codec that is not used need not be installed
            codecs.append(codec_named(name))
    *names, last = (f"{codec.params.type} {codec.pull_condition}".strip() for codec in codecs if codec.suits_pulls)
    return f"none, auto, {', '.join(names)} or {last}"


def params_to_strings(params: Params) -> dict[str, str]:
    """The inverse of `parse_params`, for the wire: every parameter as text, without loss."""
    texts = {"type": params.type}
    for name in params.__struct_fields__:
        value = getattr(params, name)
        if value is not None:
            texts[name] = _text(value)
    return texts


def label(params: Params) -> str:
    """Return the type, and the parameters that differ from their defaults: 'qsgd bits=8'."""
    defaults = params_to_strings(codec_named(params.type).params)
    changed = [f"{name}={text}" for name, text in params_to_strings(params).items() if defaults.get(name) != text]
    return " ".join([params.type, *changed])


def _text(value: object) -> str:
    if isinstance(value, Params):  # the parameter `pull`
        if value == codec_named(value.type).params:
            return value.type
        texts = params_to_strings(value)
        return json.dumps({name: text for name, text in texts.items() if name not in _FOR_PUSHES_ALONE})
    if isinstance(value, bool):
        return str(value).lower()
    return repr(value) if isinstance(value, float) else str(value)


@cache
def _entry_points() -> Mapping[str, str]:
    from importlib.metadata import entry_points  # here, since it takes as long to import as all of ours

    return {point.name: point.value for point in entry_points(group=ENTRY_POINTS)}
