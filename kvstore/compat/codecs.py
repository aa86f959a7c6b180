"""Adapts codecs of the first interface, which have `check` and `decode_add` instead of `open` and `add`."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum
from functools import cache
from typing import Any, ClassVar, TypeAlias

import msgspec
import numpy as np

from kvstore.compression.codec import Array, Codec, Context, FusedFeedback, Params, Payload, State
from kvstore.compression.codec import CompressionType as CompressionType
from kvstore.errors import ConfigError

Number: TypeAlias = int | float | str
Checked: TypeAlias = tuple[Payload, Context]

_REQUIRED = ("params_type", "max_bytes", "encode", "check", "decode_add")
_CLASS_ATTRIBUTES = ("params_type", "unit", "linear", "accumulates", "one_worker", "decodes_on_workers")


class OnNonFinite(StrEnum):
    """The values of `Params.on_nonfinite`."""

    REFUSE = "refuse"
    PROPAGATE = "propagate"


class Feedback(StrEnum):
    """The values of `Params.error_feedback`."""

    AUTO = "auto"
    ON = "on"
    OFF = "off"


class Limits(msgspec.Struct, frozen=True):
    """The type of `Context.limits`: sizes that a decoder may accept before it allocates memory."""

    max_elements: int = 2**31
    max_payload_bytes: int = 2**31


class LegacyCodecAdapter(Codec):
    """A `Codec` that wraps a codec of the first interface, and uses its optional methods where it has them.

    `adapt_codec` creates a subclass for each wrapped class, with that class as `wrapped_type`.
    """

    wrapped_type: ClassVar[type[Any]]

    def __init__(self, params: Params | None = None) -> None:
        """Create the wrapped codec, and copy its properties, such as `unbiased` and `feedback`."""
        super().__init__(params)
        self.wrapped = self.wrapped_type() if params is None else self.wrapped_type(params)
        for name in ("unbiased", "contraction", "feedback"):
            setattr(self, name, getattr(self.wrapped, name, getattr(Codec, name)))
        self.takes_feedback = self.contraction or bool(getattr(self.params, "scaled", False))
        if self.masks_momentum:
            self.largest_norm = self.wrapped.largest_norm()

    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        """Return the wrapped codec's bound on the payload size of `n` elements, in bytes."""
        return int(self.wrapped.max_bytes(n, dtype))

    def key_bytes(self, shape: tuple[int, ...], dtype: np.dtype[Any]) -> int:
        """Return the wrapped codec's `encoded_bytes` for this shape if it gives one, or else the default bound."""
        size = self.wrapped.encoded_bytes(shape) if hasattr(self.wrapped, "encoded_bytes") else None
        return super().key_bytes(shape, dtype) if size is None else int(size)

    def compresses(self, shape: tuple[int, ...]) -> bool:
        """Return False only if the wrapped codec has `encoded_bytes`, and that returns None for this shape."""
        return not hasattr(self.wrapped, "encoded_bytes") or self.wrapped.encoded_bytes(shape) is not None

    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Encode a chunk with the wrapped codec, and return its payload and its new state."""
        payload, state = self.wrapped.encode(x, state, ctx)
        return payload, state

    def open(self, payload: Payload, ctx: Context) -> Checked:
        """Validate the payload with the wrapped codec's `check`, and return it unparsed together with `ctx`."""
        self.wrapped.check(payload, ctx)
        return payload, ctx

    def add(self, opened: Checked, out: Array) -> None:
        """Add the decoded chunk to `out` with the wrapped codec's `decode_add`."""
        payload, ctx = opened
        self.wrapped.decode_add(payload, out, ctx)

    def add_all(self, opened: Sequence[Checked], out: Array) -> None:
        """Add several payloads to `out`, by the fastest way that the wrapped codec offers.

        That is `sum_encoded` for a linear codec and float32, else `accumulate`, and else decoding one by one.
        """
        payloads = [payload for payload, _ in opened]
        contexts = [ctx for _, ctx in opened]
        sums_encoded = self.linear and len(opened) > 1 and out.dtype == np.float32
        if sums_encoded and (total := self.wrapped.sum_encoded(payloads, contexts[0])) is not None:
            self.add((total, contexts[0]), out)
        elif hasattr(self.wrapped, "accumulate"):
            self.wrapped.accumulate(payloads, out, contexts)
        else:
            super().add_all(opened, out)


class FusedAdapter(LegacyCodecAdapter, FusedFeedback):
    """A `LegacyCodecAdapter` for a codec of the first interface that also has `encode_feedback`."""

    def encode_feedback(self, x: Array, residual: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Call the wrapped codec's `encode_feedback`, and return its payload and its new state."""
        payload, state = self.wrapped.encode_feedback(x, residual, state, ctx)
        return payload, state


@cache
def adapt_codec(old: type[Any]) -> type[Codec]:
    """Return a cached subclass of `Codec` that wraps `old`, a codec class of the first interface.

    Raises ConfigError if `old` lacks a member of that interface. The message names what the current interface needs.
    """
    # A member that is only inherited from `Codec` does not count.
    inherited = vars(Codec)
    if any(getattr(old, name, None) in (None, inherited.get(name)) for name in _REQUIRED):
        missing = [name for name in ("params_type", "max_bytes", "encode", "open", "add") if not _has(old, name)]
        raise ConfigError(
            f"{old!r} is not a complete codec: derive it from kvstore.compression.codec.Codec"
            + (f" and define {', '.join(missing)}" if missing else "")
        )

    # A subclass of `Codec` cannot be instantiated without `open` and `add`, which the adapter supplies.
    wrapped: Any = type(old.__name__, (old,), {}) if issubclass(old, Codec) else old
    if wrapped is not old:
        wrapped.__abstractmethods__ = frozenset()

    # The adapter takes over the class attributes, the name and the docstring of the old codec.
    members = {name: getattr(old, name) for name in _CLASS_ATTRIBUTES if hasattr(old, name)}
    members |= {"wrapped_type": wrapped, "masks_momentum": callable(getattr(old, "largest_norm", None))}
    members |= {"__doc__": old.__doc__, "__module__": old.__module__}
    return type(old.__name__, (FusedAdapter if hasattr(old, "encode_feedback") else LegacyCodecAdapter,), members)


def _has(codec: type[Any], name: str) -> bool:
    """Return whether the class has a member `name` that is not abstract."""
    return hasattr(codec, name) and name not in getattr(codec, "__abstractmethods__", ())
