"""The codec interface: the base class, its parameters, its context and its payloads.

A codec encodes one chunk (a contiguous range of a key's flattened elements) as bytes, and decodes it. It is immutable,
and built from its own typed parameters. It does no networking and keeps nothing between calls: state is passed in and
returned. Error feedback, per-key policies and the fallback to uncompressed data are implemented around it (`encoder`,
`policy`).

To add a codec, write subclasses of `Params` and `Codec`, and add a line to `registry` and to `CompressionType`.
`codecs/natural.py` is a short example, and `payloads` has shared helpers.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from enum import StrEnum
from functools import cache
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, TypeAlias

import msgspec
import numpy as np

from kvstore.compat.names import moved_member
from kvstore.errors import ParameterError
from kvstore.shared_types import Key
from kvstore.units import ELEMENTS
from kvstore.validation import convert_value, fields_of, wrong_parameter

Array: TypeAlias = Any
"""A NumPy or CuPy array, of the same library as the gradient."""

State: TypeAlias = Mapping[str, Any] | None
"""A codec's state per (worker, key, chunk): a mapping from names to arrays and numbers, so that it can be saved."""
Opened: TypeAlias = Any
"""A parsed payload, in a codec-specific form."""

CHUNK_ELEMENTS = 262_144
"""The number of elements in a chunk of a large key."""
SHARES = 4
"""A smaller key is divided into up to this many chunks, so that several servers share its transfer."""
BLOCK = 4096
"""The most elements that a codec rotates or scales together by default. Chunks begin at multiples of it."""
LEAST_CHUNK = 12 * BLOCK
"""Fewer elements are not worth a chunk of their own, which takes 0.1 to 0.2 ms of computing whatever it holds."""
FIXED_META_BYTES = 40
"""The most bytes that a payload's meta takes as msgpack, if its codec sets `fixed_payload_size`."""


def chunk_length(elements: int, most: int = CHUNK_ELEMENTS) -> int:
    """Return the length of every chunk of a key but the last. It is a multiple of `BLOCK`, and at most `most`.

    It depends on the key alone, so that results are equal for any number of servers. Large keys get as few chunks as
    possible, since a model with large keys has enough chunks to occupy all servers anyway.
    """
    count = -(-elements // most) if elements >= most else max(min(SHARES, elements // LEAST_CHUNK), 1)
    return min(most, max(1, -(-elements // (count * BLOCK))) * BLOCK)


class CompressionType(StrEnum):
    """The built-in codecs. Parsed parameters carry a member as their `type`, and a setting may give one.

    A member is the string of its name: it compares, hashes and prints as that string.
    """

    NONE = "none"
    TWO_BIT = "2bit"
    QSGD = "qsgd"
    TOPSUM = "topsum"
    FP16 = "fp16"
    BF16 = "bf16"
    FP8 = "fp8"
    INT8 = "int8"
    ONE_BIT = "1bit"
    TOP_K = "topk"
    RANDOM_K = "randomk"
    TERNGRAD = "terngrad"
    NATURAL = "natural"
    DGC = "dgc"
    DRIVE = "drive"
    EDEN = "eden"
    EF21 = "ef21"
    POWERSGD = "powersgd"
    BALANCED = "balanced"
    SPARSELOCO = "sparseloco"

    def __repr__(self) -> str:
        return repr(self.value)  # messages quote built-in and third-party names in the same way


_BUILT_IN: Mapping[str, CompressionType] = {member.value: member for member in CompressionType}


class Params(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="type"):
    """The parameters common to all codecs. A subclass adds its own, and sets the codec's name as `tag`.

    min_elements: keys with fewer elements are sent uncompressed (1,000 to 10,000 is typical in training).
    on_nonfinite: how to handle a gradient with NaN or infinity: reject the whole call, or send the chunk uncompressed.
    error_feedback: keep the compression error and add it to the next push; `auto` uses the codec's default.
    momentum: momentum correction on the worker: u = momentum * u + gradient is sent instead of the gradient. The
        optimizer on the servers must then have no momentum of its own. 0 disables it.
    warmup_rounds: the first `warmup_rounds` rounds of each key are sent uncompressed.
    seed: the random seed of stochastic codecs.
    pull: the codec for pulled values: `none` (full precision), `auto` (balanced, 2 bits), a codec's name, or a
        mapping with that codec's parameters (also as a JSON string). See `registry.parse_pull`.
    """

    min_elements: Annotated[int, msgspec.Meta(ge=0), ELEMENTS.meta] = 0
    on_nonfinite: Literal["refuse", "propagate"] = "refuse"
    error_feedback: Literal["auto", "on", "off"] = "auto"
    momentum: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.0
    warmup_rounds: Annotated[int, msgspec.Meta(ge=0)] = 0
    seed: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)] = 0
    pull: Params | Literal["none"] = "none"

    @property
    def type(self) -> CompressionType | str:
        """The codec's registered name: a `CompressionType`, or a plain string for a third-party codec."""
        return _type_of(type(self))

    def __post_init__(self) -> None:
        for info in fields_of(type(self)):
            value = getattr(self, info.name)
            if not isinstance(value, Params):
                value = convert_value(value, info.type, info.name, f"the codec {self.type}")
                msgspec.structs.force_setattr(self, info.name, value)


@cache
def _type_of(params: type[Params]) -> CompressionType | str:
    name = str(params.__struct_config__.tag)
    return _BUILT_IN.get(name, name)


def parameter_error(name: str, given: object, allowed: str) -> ParameterError:
    """Return the error for an invalid compression parameter."""
    return wrong_parameter("compression", name, given, allowed)


class Context(msgspec.Struct, frozen=True, eq=False, gc=False):
    """Says which chunk is being encoded or decoded.

    The chunk holds the elements `offset .. offset + n` of the flattened key, whose type is `dtype`. `round` numbers
    this worker's pushes of the key from 1. `earlier + round` is the push's number in the whole training, including the
    rounds before a checkpoint was loaded. Only encoders may rely on `rank`, `round`, `shape` and `earlier`.
    """

    key: Key
    n: int
    chunk: int = 0
    offset: int = 0
    rank: int = 0
    round: int = 1
    seed: int = 0
    dtype: np.dtype[Any] = np.dtype(np.float32)
    shape: tuple[int, ...] = ()
    earlier: int = 0

    @property
    def limits(self) -> Any:
        """For codecs of the first interface; see `kvstore.compat.codecs`."""
        return moved_member(__name__, "Limits")()

    def __str__(self) -> str:
        return f"key {self.key!r}, chunk {self.chunk}, rank {self.rank}"


class Payload(msgspec.Struct, frozen=True, eq=False, gc=False):
    """One encoded chunk: the codec's bytes, and the few numbers that a decoder needs in addition.

    data: a 1-d uint8 array (on the host, or on a device before it is sent); any bytes-like object once received.
        A third-party codec may make any array of numbers, and opens one of the same dtype and shape (`plugins`).
    meta: sent in the message header. The bytes contain no magic number, version or checksum.
    """

    data: Array
    meta: Mapping[str, int | float | str] = {}

    @property
    def nbytes(self) -> int:
        """The number of bytes sent, excluding the header."""
        return int(self.data.nbytes) if hasattr(self.data, "nbytes") else len(self.data)


class Codec(ABC):
    """The base class of all codecs: `encode` creates a payload, `open` parses one, and `add` decodes it into a sum.

    A subclass declares its parameters twice, for Python and for mypy: `params_type = MyParams` and `params: MyParams`.
    Attributes that depend on the parameters are set in its `__init__`.
    """

    params_type: ClassVar[type[Params]]
    unit: ClassVar[Literal["chunk", "key"]] = "chunk"
    """The unit of encoding. `key` means the whole key, which is sent to the server of chunk 0."""
    linear: ClassVar[bool] = False
    """`add_all` sums payloads before it decodes them; servers keep them encoded until the round is complete."""
    accumulates: ClassVar[bool] = False
    """Decoded pushes are increments of a sum that the server keeps."""
    one_worker: ClassVar[bool] = False
    """Its bias does not average out, so stores with several workers reject it."""

    masks_momentum: ClassVar[bool] = False
    """The momentum of the elements that it sent is set to zero (Lin et al. 2018, arXiv:1712.01887, section 3.2)."""

    bucket_elements: int = 1
    """So many consecutive elements of a key share a scale or a rotation; `buckets` keeps chunks from cutting them."""
    largest_norm: float = math.inf
    """The l2 norm to which a gradient is clipped before it enters the momentum."""
    unbiased: bool = False
    """The expected decoded value is the input."""
    contraction: bool = True
    """The error never exceeds the input."""
    feedback: bool = False
    """What `error_feedback=auto` means for this codec."""
    residual_decay: float = 1.0
    """What the residual is multiplied by before each push."""
    takes_feedback: bool = True
    """Error feedback does not diverge: the error is smaller than the input, at least on average."""
    largest: float = 1e35
    """The largest magnitude that it is guaranteed to represent; larger elements may be clipped."""
    suits_pulls: bool = False
    """The error of one message is well below what it encodes, so that servers may send values with it."""
    pull_feedback: bool = True
    """Servers apply error feedback to the sums that they send with it."""
    pull_condition: ClassVar[str] = ""
    """If only some parameters suit pulls, the words that name them in messages, such as 'from 2 bits'."""

    decodes_on_workers: ClassVar[bool] = True
    """A worker may be sent other workers' payloads in place of their sum, and then decodes them in a background thread.
    Set it to False if decoding has side effects, or may give other bits in another process."""

    suits_two_stages: bool | Literal["with_feedback"] = False
    """The DDP hook may encode the mean of decoded gradients again, so that its traffic does not grow with the ranks.
    That suits a dense codec whose error is small, unbiased or fed back. `suits_pulls` implies it, and `with_feedback`
    allows it only while error feedback is on. Subclasses do not inherit the class attribute."""
    fixed_payload_size: bool = False
    """Every payload has exactly `max_bytes`, and a meta of at most `FIXED_META_BYTES` as msgpack. The DDP hook then
    does not exchange sizes first. Subclasses do not inherit the class attribute."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        # A subclass may add to its parent's payloads or make them sparse, so it has to make these promises itself.
        super().__init_subclass__(**kwargs)
        for name in ("suits_two_stages", "fixed_payload_size"):
            if name not in vars(cls):
                setattr(cls, name, False)

    def __init__(self, params: Params | None = None) -> None:
        self.params = params or self.params_type()

    @abstractmethod
    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        """An upper bound on the payload size, in bytes, for `n` elements of a key of `dtype`."""

    def key_bytes(self, shape: tuple[int, ...], dtype: np.dtype[Any]) -> int:
        """An upper bound on the payload size, in bytes, for a whole key of this shape."""
        return self.max_bytes(math.prod(shape), dtype)

    def compresses(self, shape: tuple[int, ...]) -> bool:
        """Return False if a key of this shape is to be sent uncompressed."""
        return True

    @abstractmethod
    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Encode `x` without modifying it: `ctx.n` finite elements, 1-d, contiguous, float32 (`none`: the key's dtype).

        Returns the payload and the next state, which may reuse the memory of `state`. A state that was loaded from a
        checkpoint is on the host, wherever `x` is: see `conversions.moved_to`.
        """

    @abstractmethod
    def open(self, payload: Payload, ctx: Context) -> Opened:
        """Parse received bytes and validate them completely, so that `add` cannot fail.

        A third-party codec decodes with the parameters that the payload was encoded with, even after a change of
        settings. A built-in codec may have its default parameters here, so it uses only `payload` and `ctx`.

        Raises:
            PayloadError: the bytes or the meta violate the format.
        """

    @abstractmethod
    def add(self, opened: Opened, out: Array) -> None:
        """Add the decoded chunk to `out`, 1-d of `ctx.n` elements of a floating dtype."""

    def write(self, opened: Opened, out: Array) -> None:
        """out = the decoded chunk; `out` need not be initialized."""
        out.fill(0)
        self.add(opened, out)

    def add_all(self, opened: Sequence[Opened], out: Array) -> None:
        """Add the sum of several payloads of the same chunk, in this order."""
        for payload in opened:
            self.add(payload, out)

    def write_all(self, opened: Sequence[Opened], out: Array) -> None:
        """out = the sum of several payloads of the same chunk; `out` need not be initialized."""
        if len(opened) == 1:
            self.write(opened[0], out)
        else:
            out.fill(0)
            self.add_all(opened, out)

    def sent_indices(self, opened: Opened) -> Array | None:
        """Return the distinct indices at which this push counts in an outer optimizer's mean; None for all elements."""
        return None

    def share_sent(self, payload: Payload, ctx: Context) -> float:
        """The fraction of elements that this payload sends as nonzero, possibly estimated.

        Sparse codecs put their number in the meta as `count`. It is clamped, because the payload may be unvalidated.
        """
        count = payload.meta.get("count")
        return min(max(count, 0), ctx.n) / ctx.n if isinstance(count, int) else 1.0

    def check(self, payload: Payload, ctx: Context) -> None:
        """Raise PayloadError if the payload violates the format."""
        self.open(payload, ctx)

    def sum_encoded(self, payloads: Sequence[Payload], ctx: Context) -> Payload | None:
        """For callers of the first interface. None tells them to decode the payloads, as `add_all` does."""
        return None

    def decode_add(self, payload: Payload, out: Array, ctx: Context) -> None:
        """Add the decoded chunk to `out`. Raises PayloadError; `out` is then unchanged."""
        self.add(self.open(payload, ctx), out)


class FusedFeedback(Codec):
    """A codec that can encode x + residual and update the residual in one pass."""

    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Encode without error feedback: as with a zero residual that is then discarded."""
        return self.encode_feedback(x, np.zeros_like(x), state, ctx)

    @abstractmethod
    def encode_feedback(self, x: Array, residual: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Encode, and do residual += x - decoded in place. Called only if `max_bytes` is less than uncompressed.

        If it raises, it must leave the residual as it was.
        """


class Scaled(Codec):
    """A codec with a threshold, clip or range that has to suit the gradient's scale; `sent_share` warns if not."""

    usual_shares: tuple[float, float] = (0.0, 1.0)
    """The least and the largest share of the elements that is sent where the codec suits the gradient."""

    @abstractmethod
    def advice(self, threshold: float) -> str:
        """Say what to set if the share sent is unusual. `threshold` is the one that would suit 2bit."""

    def is_set_to(self, threshold: float) -> bool:
        """Whether `advice` would name about what is set already. An unusual share is then the gradient's own."""
        return False


if not TYPE_CHECKING:  # type checkers would accept any name

    def __getattr__(name: str) -> object:
        return moved_member(__name__, name)
