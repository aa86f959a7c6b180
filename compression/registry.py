"""Finds codecs by their names, and turns parameters that are given as text into typed ones.

Built-ins are named as 'module:Class' and imported on first use. A third party registers its codec with an
entry point of the group `gradkv.codecs`: name = 'package.module:Class'.
"""

from __future__ import annotations

import importlib
import json
import re
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from types import MappingProxyType
from typing import Literal, cast

import msgspec

from kvstore.compression.codec import Codec, CompressionType, FusedFeedback, Params, parameter_error
from kvstore.compression.plugins import check_decodes_on_workers, is_built_in, wrap_decoder
from kvstore.errors import ConfigError, ParameterError, UnknownNameError, nearest_first
from kvstore.validation import canonical, convert_parameters, did_you_mean, fields_of, given_twice, read_boolean

ENTRY_POINTS = "gradkv.codecs"

type Setting = Mapping[str, object] | str
"""A codec and its parameters: {'type': 'topk', 'ratio': 0.01}, the same as JSON, or 'topk,ratio=0.01'."""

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
"""The setting that the type `auto` selects, in pushes and in pulls. It costs no accuracy and needs no tuning."""

_FOR_PUSHES_ALONE = ("error_feedback", "momentum", "on_nonfinite", "pull", "warmup_rounds")
"""The common parameters that a codec for pulls must not have."""
_FORMS = "a mapping such as {'type': '2bit', 'threshold': 0.5}, or text such as 'auto' or 'topk,ratio=0.01'"


def register(name: str, codec: str | type[Codec]) -> None:
    """Register a codec, so that settings can select it by name.

    Only the name is checked here, against the registered codecs. The class is neither imported nor validated until it
    is used.

    Both the training script and the servers must import the module that registers it. Pass `--import MODULE` to
    `gradkv launch`. `Codec` has an example.

    Args:
        name: The codec's name. Use the `tag` of its parameter class, by which servers look the codec up.
        codec: A subclass of `Codec`, or 'module:Class' to be imported on first use.

    Raises:
        ConfigError: The name is taken.
    """
    if name in _CODECS:
        raise ConfigError(f"the codec {name!r} is already registered, as {_CODECS[name]!r}; choose another name")
    _CODECS[name] = codec


def known_names() -> list[str]:
    """Return the sorted names that `codec_class` accepts, including entry points."""
    return sorted({*_CODECS, *_entry_points()})


def codec_class(name: str) -> type[Codec]:
    """Return the codec class that is registered or has an entry point under `name`, importing it on first use.

    Raises:
        UnknownNameError: The name is unknown. The message lists the known names, closest match first.
        ConfigError: The class is not a complete `Codec`. The message names what it lacks.
    """
    target = _CODECS.get(name) or _entry_points().get(name)
    if target is None:
        names = nearest_first(name, ["auto", *known_names()])
        text = (
            f"unknown compression type {name!r}{did_you_mean(name, names) or '.'} Available: {', '.join(names)}. "
            "The servers know a codec of your own only if they import its module too: pass `--import MODULE` to "
            "`gradkv launch`, or set KVSTORE_IMPORT. "
            f"Codecs of other packages appear once the package is installed (entry point group {ENTRY_POINTS!r})"
        )
        raise UnknownNameError(text, name=name)

    if isinstance(target, str):
        module, _, member = target.partition(":")
        target = cast(type[Codec], getattr(importlib.import_module(module), member))
    _require_complete(target)
    return target


def _require_complete(codec: type) -> None:
    """Raise ConfigError unless `codec` is a subclass of `Codec` that defines all required members."""
    abstract = getattr(codec, "__abstractmethods__", ())
    required = sorted({"params_type", *Codec.__abstractmethods__, *abstract})
    missing = [name for name in required if name in abstract or not hasattr(codec, name)]
    if missing or not issubclass(codec, Codec):
        raise ConfigError(
            f"{codec!r} is not a complete codec: derive it from kvstore.compression.codec.Codec"
            + (f" and define {', '.join(missing)}" if missing else "")
        )


@cache
def make_codec(params: Params) -> Codec:
    """Return the cached codec for these parameters. Raises ConfigError if they do not suit each other or the codec."""
    codec = wrap_decoder(codec_class(params.type)(params))

    # Unless the codec updates the residual itself, the worker decodes each of its pushes to do so.
    if feedback_enabled(codec) and not isinstance(codec, FusedFeedback):
        check_decodes_on_workers(codec, "error feedback")
    return codec


@cache
def codec_named(name: str) -> Codec:
    """Return the cached codec that decodes payloads with this `wire_name`.

    `name` is JSON with parameters, or a codec's plain name, which gives its default parameters.
    """
    if name.startswith("{"):
        return make_codec(parse_params(name))
    codec_type = codec_class(name)
    try:
        # Without defaults for all parameters, only the class itself can supply them.
        has_defaults = not any(field.required for field in fields_of(codec_type.params_type))
        return wrap_decoder(codec_type(codec_type.params_type() if has_defaults else None))
    except TypeError as error:
        text = f"the codec {name!r} cannot be built without parameters: give each parameter a default ({error})"
        raise ConfigError(text) from error


@cache
def wire_name(params: Params) -> str:
    """Return the text that is sent with a payload, and from which `codec_named` builds its decoder.

    A built-in codec's payloads hold all that its decoder needs, so its name is enough. A third-party decoder may read
    its parameters, so those that differ from their defaults are sent too, as JSON.
    """
    if is_built_in(params) or params == codec_named(params.type).params:
        return str(params.type)

    # A value of None is sent as JSON's null.
    defaults = {field.name for field in fields_of(type(params)) if getattr(params, field.name) == field.default}
    texts = params_to_strings(params)
    changed = {name: None if getattr(params, name) is None else texts[name] for name in texts if name not in defaults}
    return json.dumps(changed, separators=(",", ":"))


def feedback_enabled(codec: Codec) -> bool:
    """Return whether error feedback applies to this codec, resolving `error_feedback="auto"`.

    Raises ParameterError if it is turned on for a codec with which it diverges.
    """
    setting = codec.params.error_feedback
    if setting == "on" and not codec.takes_feedback:
        allowed = f"auto or off with {type_name(codec.params)}: its error can exceed its input, so feedback diverges"
        if "scaled" in codec.params.__struct_fields__:
            allowed += "; set scaled=true to use error feedback"
        raise parameter_error("error_feedback", "on", allowed)
    return codec.feedback if setting == "auto" else setting == "on"


def codec_fields(setting: Setting) -> dict[str, object]:
    """Return a setting as a dictionary, with the type and the parameters that all codecs share in standard spelling.

    The values are not converted or validated, and `auto` is not expanded. A name that is given twice in different
    spellings raises ParameterError.

    Raises:
        ParameterError: the setting is neither a mapping nor text in one of the forms of `Setting`.
    """
    if not isinstance(setting, Mapping | str):
        raise parameter_error("compression", setting, _FORMS)

    # Respell the names, and refuse one that is given twice in different spellings.
    fields: dict[str, object] = {}
    given_as: dict[str, str] = {}
    for given, value in _pairs(setting) if isinstance(setting, str) else setting.items():
        name = canonical(given, ("type", "bits", *Params.__struct_fields__))
        if name in fields:
            raise given_twice("compression", given_as[name], given)
        # Callers save and send these fields, and PyTorch loads only plain strings.
        fields[name] = str(value) if isinstance(value, CompressionType) else value
        given_as[name] = given

    if isinstance(kind := fields.get("type"), str) and kind != "auto" and kind not in _CODECS:
        fields["type"] = canonical(kind, ["auto", *known_names()])
    return fields


def _pairs(text: str) -> list[tuple[str, object]]:
    """Parse a setting's text, either JSON or 'TYPE,NAME=VALUE,...', into (name, value) pairs.

    A bare first word becomes the pair for `type`. Raises ParameterError if the text is malformed.
    """
    if text.lstrip().startswith("{"):
        try:
            return list(json.loads(text).items())
        except ValueError, RecursionError:
            raise parameter_error("compression", text, _FORMS) from None

    # A space separates too, as in the output of `label`.
    name, *parts = re.split(r"\s*,\s*|\s+(?=\w+\s*=)", text.strip().removesuffix(","))
    pairs = [part.partition("=") for part in (name if "=" in name else f"type={name}", *parts)]
    for field, separator, _ in pairs:
        if not separator:
            raise ParameterError(
                f"codec {text!r}: expected NAME=VALUE, got {field!r}",
                parameter="codec",
                given=text,
                allowed="TYPE,NAME=VALUE",
            )
    return [(field.strip(), value.strip()) for field, _, value in pairs]


def _expand_auto(fields: Mapping[str, object]) -> dict[str, object]:
    """Return the fields of a setting of type `auto` as those of `balanced`, with a default for `pull`.

    Pulls get the same codec and number of bits as pushes, except that one bit gives pulls of two bits.
    """
    expanded = {**AUTO_MEANS, **fields, "type": AUTO_MEANS["type"]}

    # Convert `bits` as the codec does, so that every spelling of a number gives the same text.
    params_type = codec_class(str(expanded["type"])).params_type
    bits = convert_parameters(params_type, {"bits": expanded["bits"]}, "the codec auto")
    pull_setting = {"type": expanded["type"], "bits": params_to_strings(bits)["bits"]}
    return {"pull": "auto" if pull_setting["bits"] == "1" else pull_setting, **expanded}  # One bit does not suit pulls.


def parse_params(mapping: Setting, *, top_level: bool = True) -> Params:
    """Return typed parameters for a setting such as {'type': '2bit', 'threshold': '0.5'} or 'topk,ratio=0.01'.

    Args:
        mapping: `type` names the codec, and the other entries are its parameters. {'type': 'auto'} means `balanced`
            with 2 bits for both pushes and pulls; 'bits' changes both, and other parameters may be added.
        top_level: refuse the type `none`, which is only for single keys.

    Raises:
        ParameterError: a parameter is unknown, missing, of a wrong type or out of range.
        UnknownNameError: no codec has this type.
    """
    fields = codec_fields(mapping)
    owner = f"the codec {fields.get('type')}"
    if fields.get("type") == "auto":
        fields = _expand_auto(fields)

    name = fields.pop("type", None)
    if not isinstance(name, str):
        raise parameter_error("type", name, "the name of a codec, one of auto, " + ", ".join(known_names()))
    if top_level and name == "none":
        allowed = "a codec; 'none' is only for single keys. To disable compression, pass compression_params=None"
        raise parameter_error("type", name, f"{allowed} or call clear_gradient_compression()")

    pull = parse_pull(fields.pop("pull", "none"))
    params = convert_parameters(codec_class(name).params_type, fields, owner)

    # `make_codec` finds the class by the parameters' tag, so the tag must lead back to this codec.
    if params.type != name and codec_class(params.type) is not codec_class(name):
        raise ConfigError(
            f"the codec {name!r} has the parameters of the codec {params.type!r}, which would be used in its place: "
            f"set its params_type to a subclass of Params with tag={name!r}"
        )

    # Build the codec and its default instance now, so that their errors are raised here and not at the first push.
    params = msgspec.structs.replace(params, pull=pull)
    make_codec(params)
    codec_named(params.type)
    return params


def parse_pull(pull: object) -> Params | Literal["none"]:
    """Parse the parameter `pull`, which selects the codec for values that servers send back.

    Return "none" for uncompressed pulls, and otherwise the codec's typed parameters.

    Args:
        pull: `none` or False, `auto` or True, or a codec as `parse_params` takes it.

    Raises:
        ParameterError: the codec does not suit pulls, or a parameter is wrong or applies only to pushes.
        UnknownNameError: no codec has this name.
    """
    switch = read_boolean(pull)
    if pull == "none" or switch is False:
        return "none"

    # True means `auto`. Any other value is a codec's setting.
    try:
        setting = "auto" if switch else cast(Setting, pull)
        fields = codec_fields(setting)
    except ParameterError:
        raise parameter_error("pull", pull, allowed_for_pulls()) from None
    for name in _FOR_PUSHES_ALONE:
        if name in fields:
            raise parameter_error("pull", pull, f"a codec without {name!r}, which applies only to pushes")

    params = parse_params({"pull": "none", **fields}, top_level=False)
    if params.type == "none":
        return "none"
    codec = make_codec(params)
    if not codec.suits_pulls:
        reason = (
            "relies on a residual at the sender (error feedback), which ruins accuracy when used for pulls"
            if codec.feedback
            else "changes pulled values too much with these parameters"
        )
        raise parameter_error("pull", pull, f"{allowed_for_pulls()}: {fields['type']} {reason}")
    check_decodes_on_workers(codec, "the parameter pull")
    return params


def allowed_for_pulls() -> str:
    """Return the valid values of the parameter `pull` as text for an error message.

    It lists the registered codecs that suit pulls with their default parameters.
    """
    codecs = []
    for name in list(_CODECS):
        with suppress(ImportError, ConfigError):  # An unused third-party codec need not work.
            codecs.append(codec_named(name))
    *names, last = (f"{codec.params.type} {codec.pull_condition}".strip() for codec in codecs if codec.suits_pulls)
    return f"none, auto, {', '.join(names)} or {last}"


def params_to_strings(params: Params) -> dict[str, str]:
    """Return the type and every parameter as text, for the wire. `parse_params` restores them without loss.

    A parameter that is None is omitted if that is its default, and otherwise becomes 'none'.
    """
    texts = {"type": str(params.type)}
    for field in fields_of(type(params)):
        value = getattr(params, field.name)
        if value is not None:
            texts[field.name] = _text(value)
        elif field.default is not None:  # Omitting it would select the default.
            texts[field.name] = "none"
    return texts


def type_name(params: Params) -> str:
    """Return the codec's name for messages, which is `auto` if the parameters are equivalent to that type."""
    name = str(params.type)
    if name != AUTO_MEANS["type"]:
        return name

    # It is `auto` only if the pulls are also those that `auto` selects for this number of bits.
    auto_pull = parse_pull(_expand_auto({"bits": params_to_strings(params)["bits"]})["pull"])
    return "auto" if params.pull == auto_pull else name


def label(params: Params) -> str:
    """Return text with the codec's type and the parameters that differ from their defaults, such as 'qsgd bits=8'."""
    name = type_name(params)
    texts = params_to_strings(params)
    defaults = params_to_strings(codec_named(params.type).params)
    if name == "auto":
        defaults |= {"bits": str(AUTO_MEANS["bits"]), "pull": texts["pull"]}
    changed = [f"{field}={text}" for field, text in texts.items() if defaults.get(field) != text]
    return " ".join([name, *changed])


def _text(value: object) -> str:
    """Format a parameter's value as text that parses back to it.

    The nested parameters of `pull` become the codec's name if they are its defaults, and JSON otherwise.
    """
    if isinstance(value, Params):  # the parameter `pull`
        if value == codec_named(value.type).params:
            return str(value.type)
        texts = params_to_strings(value)
        return json.dumps({name: text for name, text in texts.items() if name not in _FOR_PUSHES_ALONE})
    if isinstance(value, bool):
        return str(value).lower()
    return repr(value) if isinstance(value, float) else str(value)


@cache
def _entry_points() -> Mapping[str, str]:
    """Return the codecs of installed packages, as a mapping from name to 'module:Class'."""
    from importlib.metadata import entry_points  # It takes as long to import as all of gradkv.

    return {point.name: point.value for point in entry_points(group=ENTRY_POINTS)}
