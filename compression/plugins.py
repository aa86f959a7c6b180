"""Makes the payloads of third-party codecs behave identically within one process and between processes.

A payload is sent as bytes and a table of numbers and strings. `normalize_payload` converts it to that form as soon as
it is encoded, whether or not it leaves the process. `wrap_decoder` restores the original form before the codec reads
it. Built-in codecs skip both steps, because the conformance tests ensure that their payloads already have that form.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np
from msgspec import structs

from kvstore.compression.codec import Array, Codec, CompressionType, Context, Params, Payload
from kvstore.compression.payloads import payload_error
from kvstore.compression.plugin_bytes import ByteArray
from kvstore.compression.plugin_meta import from_text, to_text
from kvstore.errors import ConfigError

_ARRAY = "gradkv.array"
"""The entry of `meta` with the dtype and shape of data that is not a flat uint8 array, such as 'float16 [2, 3]'."""
_ARRAY_FORM = re.compile(r"([<>]?\w{1,20}) (\[[0-9, ]{0,200}\])")
_AS_TEXT = "gradkv.text:"
"""The prefix of the name of a `meta` entry whose value was serialized by `to_text`."""

# The range of msgpack's integers.
_MIN_INTEGER = -(2**63)
_MAX_INTEGER = 2**64 - 1


def is_built_in(params: Params) -> bool:
    """Return whether these parameters belong to a codec of this package: whether `type` is a `CompressionType`."""
    return isinstance(params.type, CompressionType)


def check_decodes_on_workers(codec: Codec, user: str) -> None:
    """Raise ConfigError unless the codec declares that its decoder may run in a worker, as `user` requires."""
    if not codec.decodes_on_workers:
        raise ConfigError(
            f"{user} runs the decoder of the codec {codec.params.type!r} in the training script's process, which its "
            f"class {type(codec).__name__} does not allow. Give the class `decodes_on_workers = True`, after checking "
            "that its decoder has no side effects, such as seeding a global random generator"
        )


def normalize_payload(codec: Codec, payload: Payload, ctx: Context) -> Payload:
    """Validate a third-party codec's payload, and convert it losslessly to the form in which it is sent.

    Other `meta` values are serialized as text, and the data's original dtype and shape are added to `meta`.

    That form is a flat uint8 array with a `meta` of numbers and strings. A built-in codec's payload is returned
    unchanged.

    Raises:
        ConfigError: The payload cannot be converted. That is a bug in the codec, so the encoder does not fall back to
            an uncompressed chunk.
    """
    if is_built_in(codec.params):
        return payload
    if not (isinstance(payload, Payload) and isinstance(payload.meta, Mapping)):
        raise _fault(codec, ctx, "payload", payload, "a Payload of an array and a dict")

    # `str.__str__` gives the plain text of a name that is a subclass of str, such as an enum member.
    meta: dict[str, int | float | str] = {}
    for name, value in payload.meta.items():
        if not isinstance(name, str):
            raise _fault(codec, ctx, "name in meta", name, "a str")
        try:
            prefix, wire_value = _as_sent(value)
        except TypeError:
            allowed = "a number, str, bytes, None or NumPy array, or a list, tuple or dict of those"
            raise _fault(codec, ctx, f"meta[{name!r}]", value, allowed) from None
        meta[prefix + str.__str__(name)] = wire_value

    # Record the data's dtype and shape, so that `_read` can restore them.
    if (data := _as_array(payload.data)) is None:
        raise _fault(codec, ctx, "data", payload.data, "an array of numbers, or bytes")
    if (data.dtype != np.uint8 or data.ndim != 1) and data.dtype.names is None:
        meta[_ARRAY] = f"{data.dtype} {[*data.shape]}"
    return Payload(data.ravel().view(np.uint8), meta)


def _as_sent(value: Any) -> tuple[str, int | float | str]:
    """Return a prefix for the name of a `meta` entry, and the entry's value in a form that msgpack can send.

    A scalar of an array library is first converted to a Python value. A bool is serialized.

    Strings, floats and 64-bit integers get an empty prefix. Other values are serialized by `to_text`, which may raise
    TypeError, and get the prefix `_AS_TEXT`.
    """
    if getattr(value, "ndim", None) == 0 and hasattr(value, "item"):  # A scalar of NumPy, CuPy or PyTorch.
        value = value.item()
    if isinstance(value, str):
        return "", str.__str__(value)
    if isinstance(value, float):
        return "", float(value)
    if isinstance(value, int) and not isinstance(value, bool) and _MIN_INTEGER <= value <= _MAX_INTEGER:
        return "", int(value)
    return _AS_TEXT, to_text(value)


def _as_array(data: Any) -> Array | None:
    """Return a payload's data as an array of numbers, or None if that is impossible. `bytes` become uint8."""
    if isinstance(data, bytes):
        return np.frombuffer(data, np.uint8)
    try:
        array = data if hasattr(data, "__array_function__") else np.asarray(data)  # CuPy arrays stay on the device.
    except TypeError, ValueError:
        return None
    return None if array.dtype.hasobject or array.dtype.kind in "SU" else array


def _fault(codec: Codec, ctx: Context, field: str, given: object, allowed: str) -> ConfigError:
    """Return the ConfigError for a codec whose payload has the value `given` in `field`, instead of `allowed`."""
    text = (
        f"the codec {codec.params.type!r} made an invalid {field} for key {ctx.key!r}: got {type(given).__name__} "
        f"{given!r:.60}, expected {allowed}"
    )
    return ConfigError(text, key=ctx.key, rank=ctx.rank)


def wrap_decoder(codec: Codec) -> Codec:
    """Patch a third-party codec's `open` and `share_sent` to get payloads as it made them, and return the codec.

    The methods then see the original dtype, shape, `meta` and seed, wherever the payload came from. A built-in codec is
    returned unchanged.
    """
    if not is_built_in(codec.params):
        for name in ("open", "share_sent"):
            # An instance attribute shadows the method, so the codec's class is unchanged.
            vars(codec)[name] = partial(_read, getattr(codec, name), codec.params.seed)
    return codec


def _read(method: Callable[[Payload, Context], Any], seed: int, payload: Payload, ctx: Context) -> Any:
    """Undo `normalize_payload`, and call a codec's `method` with the resulting payload and with `seed` in `ctx`.

    Plain bytes are passed as a `ByteArray`. Raises PayloadError if the original form cannot be restored.
    """
    data = payload.data
    meta = dict(_as_made(name, value, ctx) for name, value in payload.meta.items())
    if not hasattr(data, "dtype"):
        data = np.frombuffer(data, np.uint8)

    # Restore the dtype and shape that `normalize_payload` has recorded.
    if _ARRAY in meta:
        description = meta.pop(_ARRAY)
        try:
            if (match := _ARRAY_FORM.fullmatch(str(description))) is None:
                raise ValueError(description)
            data = data.view(match[1]).reshape(json.loads(match[2]))
        except TypeError, ValueError:
            raise payload_error(
                ctx, f"the payload's {data.nbytes} bytes do not form an array of {description!r:.60}"
            ) from None
    elif type(data) is np.ndarray and data.dtype == np.uint8:
        data = data.view(ByteArray)

    return method(Payload(data, meta), structs.replace(ctx, seed=seed))


def _as_made(name: str, value: Any, ctx: Context) -> tuple[str, Any]:
    """Return the original name and value of a `meta` entry, undoing `_as_sent`. May raise PayloadError."""
    if not name.startswith(_AS_TEXT):
        return name, value
    name = name.removeprefix(_AS_TEXT)
    try:
        return name, from_text(value)
    except TypeError, ValueError, OverflowError, RecursionError:
        raise payload_error(ctx, f"the payload's {name} cannot be read from {value!r:.60}") from None
