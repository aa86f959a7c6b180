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
from inspect import isroutine
from itertools import takewhile
from typing import Annotated, Any, ClassVar, Literal

import msgspec
import numpy as np

from kvstore.errors import ParameterError
from kvstore.shared_types import Key
from kvstore.units import ELEMENTS
from kvstore.validation import convert_value, fields_of, wrong_parameter

type Array = Any
"""A NumPy or CuPy array, of the same library as the gradient."""

type State = Mapping[str, Any] | None
"""A codec's state per (worker, key, chunk): a mapping from names to arrays and numbers, so that it can be saved."""
type Opened = Any
"""A parsed payload, in a codec-specific form."""

CHUNK_ELEMENTS = 262_144
"""The number of elements in a chunk of a large key."""
MAX_SMALL_KEY_CHUNKS = 4
"""A smaller key is divided into up to this many chunks, so that several servers share its transfer."""
BLOCK = 4096
"""The maximum number of elements that a codec rotates or scales together by default. Chunks begin at its multiples."""
MIN_CHUNK_ELEMENTS = 12 * BLOCK
"""The minimum number of elements that is worth a chunk, since each chunk costs 0.1 to 0.2 ms whatever its size."""
FIXED_META_BYTES = 40
"""The maximum size of a payload's meta as msgpack, if its codec sets `fixed_payload_size`."""


def chunk_length(elements: int, most: int = CHUNK_ELEMENTS) -> int:
    """Return the length of every chunk of a key but the last. It is a multiple of `BLOCK`, and at most `most`.

    A key with fewer than `most` elements is still split evenly into up to `MAX_SMALL_KEY_CHUNKS` chunks, one for each
    `MIN_CHUNK_ELEMENTS`.

    It depends on the key alone, so that results are equal for any number of servers. Large keys get as few chunks as
    possible, since a model with large keys has enough chunks to occupy all servers anyway.
    """
    # `-(-a // b)` is a / b rounded up. A small key gets as many chunks as are worth their cost.
    num_chunks = (
        -(-elements // most) if elements >= most else max(min(MAX_SMALL_KEY_CHUNKS, elements // MIN_CHUNK_ELEMENTS), 1)
    )

    # Divide the key evenly, and round the length up to whole blocks.
    blocks = max(1, -(-elements // (num_chunks * BLOCK)))
    return min(most, blocks * BLOCK)


class CompressionType(StrEnum):
    """The names of the built-in codecs. Parsed parameters carry a member as their `type`, and a setting may give one.

    A member is the string of its name: it compares, hashes and prints as that string.

    Example:
        import kvstore

        kv = kvstore.create("device")
        kv.set_gradient_compression({"type": kvstore.CompressionType.TOP_K, "ratio": 0.01})
        print(kvstore.CompressionType.TOP_K == "topk")  # True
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
        """Return the repr of the plain string, such as `'topk'`."""
        return repr(self.value)  # Messages then quote built-in and third-party names in the same way.


_BUILT_IN: Mapping[str, CompressionType] = {member.value: member for member in CompressionType}


class Params(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="type"):
    """The parameters common to all codecs. A subclass adds its own, with defaults, and sets the codec's name as `tag`.

    Args:
        min_elements: Keys with fewer elements are sent uncompressed (1,000 to 10,000 is typical in training). Default:
            0.
        on_nonfinite: How to handle a gradient with NaN or infinity. 'refuse' rejects the whole call, and 'propagate'
            sends the chunk uncompressed. Default: 'refuse'.
        error_feedback: Whether to keep the compression error and add it to the next push, 'on' or 'off'. Default:
            'auto', which lets the codec decide.
        momentum: Momentum correction on the worker: u = momentum * u + gradient is sent instead of the gradient. The
            optimizer on the servers must then have no momentum of its own. Default: 0, which disables it.
        warmup_rounds: The number of initial rounds of each key that are sent uncompressed. Default: 0.
        seed: The random seed of stochastic codecs. Default: 0.
        pull: The codec for pulled values. In a setting, it is 'none' (full precision), 'auto' (balanced, 2 bits), a
            codec's name, or a mapping with that codec's parameters (also as a JSON string). Default: 'none'.

    Raises:
        ParameterError: A value has the wrong type or is out of range.

    Example:
        from kvstore.compression.codec import Params

        class Scale8Params(Params, frozen=True, tag="scale8"):
            levels: int = 127

        params = Scale8Params(levels=15, min_elements=1000)
        print(params.type, params.levels)  # scale8 15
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
        """Convert each field to its annotated type in place. Raises ParameterError if a value is invalid."""
        for info in fields_of(type(self)):
            value = getattr(self, info.name)

            # A nested `Params`, the pull codec's, has validated itself. The struct is frozen, hence `force_setattr`.
            if not isinstance(value, Params):
                value = convert_value(value, info.type, info.name, f"the codec {self.type}")
                msgspec.structs.force_setattr(self, info.name, value)


@cache
def _type_of(params: type[Params]) -> CompressionType | str:
    """Return the tag of a parameter class, as a `CompressionType` if it names a built-in codec."""
    name = str(params.__struct_config__.tag)
    return _BUILT_IN.get(name, name)


def parameter_error(name: str, given: object, allowed: str) -> ParameterError:
    """Build the error for an invalid compression parameter, for a codec to raise.

    Args:
        name: The name of the parameter.
        given: The invalid value.
        allowed: A description of the valid values, such as "an even number".

    Returns:
        A `ParameterError` with these details.
    """
    return wrong_parameter("compression", name, given, allowed)


class Context(msgspec.Struct, frozen=True, eq=False, gc=False):
    """The description of the chunk that is being encoded or decoded.

    Only encoders may rely on `rank`, `round`, `shape` and `earlier`.

    Args:
        key: The key that the chunk belongs to.
        n: The number of elements in the chunk.
        chunk: The index of the chunk within the key. Default: 0.
        offset: The index of the chunk's first element in the flattened key. Default: 0.
        rank: The rank of the worker that pushes. Default: 0.
        round: The number of this worker's push of the key, from 1. Default: 1.
        seed: The random seed of the compression setting. Default: 0.
        dtype: The key's dtype. Default: float32.
        shape: The shape of the key's whole array. Default: ().
        earlier: The number of rounds before a checkpoint was loaded. `earlier + round` is the push's number in the
            whole training. Default: 0.

    Example:
        from kvstore.compression.codec import Context

        ctx = Context("w", n=4096, chunk=1, offset=4096)  # stores create it; a codec's test can too
        print(ctx)  # key 'w', chunk 1, rank 0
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

    def __str__(self) -> str:
        """Return the key, the chunk and the rank, as in "key 'w', chunk 1, rank 0"."""
        return f"key {self.key!r}, chunk {self.chunk}, rank {self.rank}"


class Payload(msgspec.Struct, frozen=True, eq=False, gc=False):
    """One encoded chunk: the codec's bytes, and the few numbers that a decoder needs in addition.

    Args:
        data: A 1-d uint8 array, on the host or, before it is sent, on a device. Once received, it is any bytes-like
            object. A third-party codec may produce any array of numbers, and opens one of the same dtype and shape
            (`plugins`). The bytes contain no magic number, version or checksum.
        meta: Numbers and strings by name, which are sent in the message header. Default: empty.

    Example:
        import numpy as np
        from kvstore.compression.codec import Payload

        payload = Payload(np.zeros(16, np.uint8), {"scale": 0.5})
        print(payload.nbytes)  # 16
    """

    data: Array
    meta: Mapping[str, int | float | str] = {}

    @property
    def nbytes(self) -> int:
        """The size of `data` in bytes, which excludes `meta` and the header."""
        return int(self.data.nbytes) if hasattr(self.data, "nbytes") else len(self.data)


def _may_change_decoder(cls: type) -> bool:
    """Return whether a class defines a method that a decoder may call, which is any but those of the encoder."""
    encoder_methods = ("__init__", "encode", "encode_feedback", "max_bytes", "key_bytes", "compresses")
    methods = (name for name, member in vars(cls).items() if isroutine(member) or isinstance(member, property))
    return any(name not in encoder_methods and not name.startswith("__annotate") for name in methods)


class Codec(ABC):
    """The base class of all codecs: `encode` creates a payload, `open` parses one, and `add` decodes it into a sum.

    A subclass declares its parameters twice, for Python and for mypy: `params_type = MyParams` and `params: MyParams`.
    Attributes that depend on the parameters are set in its `__init__`.

    Args:
        params: An instance of the class attribute `params_type`. Default: None, for that class's defaults.

    Example:
        import numpy as np
        import kvstore
        from kvstore.compression.codec import Codec, Params, Payload
        from kvstore.compression.payloads import payload_bytes, payload_number
        from kvstore.compression.registry import register

        class SignParams(Params, frozen=True, tag="sign8"):
            pass

        class Sign(Codec):
            params_type = SignParams
            decodes_on_workers = True

            def max_bytes(self, n, dtype):
                return n

            def encode(self, x, state, ctx):
                signs = np.sign(x).astype(np.int8)
                return Payload(signs.view(np.uint8), {"scale": float(np.abs(x).mean())}), state

            def open(self, payload, ctx):
                return payload_bytes(payload, ctx.n, ctx).view(np.int8), payload_number(payload, "scale", ctx)

            def add(self, opened, out):
                signs, scale = opened
                out += signs * np.float32(scale)

        register("sign8", Sign)  # servers need `gradkv launch --import MODULE`
        kv = kvstore.create("device")
        kv.set_gradient_compression("sign8")
        kv.init("w", np.zeros(2, np.float32))
        print(kv.pushpull("w", [1.0, -3.0]))  # [ 2. -2.]
    """

    params_type: ClassVar[type[Params]]
    unit: ClassVar[Literal["chunk", "key"]] = "chunk"
    """The unit of encoding. `key` means the whole key, which is sent to the server of chunk 0."""
    linear: ClassVar[bool] = False
    """Whether `add_all` sums payloads before it decodes them.

    Servers then keep them encoded until the round is complete.
    """
    accumulates: ClassVar[bool] = False
    """Whether decoded pushes are increments of a sum that the server keeps."""
    one_worker: ClassVar[bool] = False
    """Whether the codec's bias does not average out, so that stores with several workers reject it."""

    masks_momentum: ClassVar[bool] = False
    """Whether the momentum of the sent elements is set to zero (Lin et al. 2018, arXiv:1712.01887, section 3.2)."""

    bucket_elements: int = 1
    """The number of consecutive elements that share a scale or a rotation. No chunk ends inside such a bucket."""
    largest_norm: float = math.inf
    """The l2 norm to which a gradient is clipped before it enters the momentum."""
    unbiased: bool = False
    """Whether the expected decoded value is the input."""
    contraction: bool = True
    """Whether the compression error never exceeds the input."""
    feedback: bool = False
    """Whether `error_feedback="auto"` turns on error feedback for this codec."""
    residual_decay: float = 1.0
    """The factor by which the residual is multiplied before each push."""
    takes_feedback: bool = True
    """Whether error feedback is stable, because the error is smaller than the input, at least on average."""
    largest: float = 1e35
    """The largest magnitude that the codec is guaranteed to represent. Larger elements may be clipped."""
    suits_pulls: bool = False
    """Whether servers may send values with this codec, because the error of one message is well below its input."""
    pull_feedback: bool = True
    """Whether servers apply error feedback to the sums that they send with this codec."""
    pull_condition: ClassVar[str] = ""
    """If only some parameters suit pulls, the words that name them in messages, such as 'from 2 bits'."""

    decodes_on_workers: ClassVar[bool] = False
    """Whether the decoder may run in the training script's process, also in a background thread.

    Set it to True if decoding has no side effects, such as seeding a global random generator, and gives the same bits
    in every process. Otherwise only servers decode, and settings that need a worker to decode are refused. A subclass
    inherits it only if it defines no methods but those of the encoder. It is True for all built-in codecs.
    """

    suits_two_stages: bool | Literal["with_feedback"] = False
    """Whether the DDP hook may encode the mean of decoded gradients again, so that traffic does not grow with the
    ranks.

    That suits a dense codec whose error is small, unbiased or fed back. `suits_pulls` implies it, and `with_feedback`
    allows it only while error feedback is on. Subclasses do not inherit the class attribute.
    """
    fixed_payload_size: bool = False
    """Whether every payload has exactly `max_bytes`, and a meta of at most `FIXED_META_BYTES` as msgpack.

    The DDP hook then does not exchange sizes first. Subclasses do not inherit the class attribute.
    """

    def __init_subclass__(cls, **kwargs: Any) -> None:
        """Withdraw the promises that a subclass does not make itself, and that its own code may break."""
        super().__init_subclass__(**kwargs)

        # A subclass may add to its parent's payloads or make them sparse.
        for name in ("suits_two_stages", "fixed_payload_size"):
            if name not in vars(cls):
                setattr(cls, name, False)

        # The classes before the nearest declaration, including mixins, are those that it does not cover.
        uncovered = takewhile(lambda base: "decodes_on_workers" not in vars(base), cls.__mro__)
        if cls.__module__.startswith(f"{__package__}.codecs."):
            cls.decodes_on_workers = True
        elif any(map(_may_change_decoder, uncovered)):
            cls.decodes_on_workers = False

    def __init__(self, params: Params | None = None) -> None:
        """Keep `params`, or the defaults of `params_type` if it is None. Its class is not checked."""
        self.params = params or self.params_type()

    @abstractmethod
    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        """Return an upper bound on the size in bytes of a chunk's payload.

        Args:
            n: The number of elements in the chunk.
            dtype: The key's dtype.
        """

    def key_bytes(self, shape: tuple[int, ...], dtype: np.dtype[Any]) -> int:
        """Return an upper bound on the size in bytes of a whole key's payload.

        By default, it is `max_bytes` of its size.

        Args:
            shape: The key's shape.
            dtype: The key's dtype.
        """
        return self.max_bytes(math.prod(shape), dtype)

    def compresses(self, shape: tuple[int, ...]) -> bool:
        """Return False if a key is to be sent uncompressed because of its shape. By default, all shapes are compressed.

        Args:
            shape: The key's shape.
        """
        return True

    @abstractmethod
    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Encode one chunk.

        Args:
            x: The chunk, which must not be modified. It has `ctx.n` finite elements, and is 1-d, contiguous and
                float32. Only the codec `none` gets the key's dtype.
            state: The state that the previous call for this chunk returned, or None. A state that was loaded from a
                checkpoint is on the host, wherever `x` is: see `conversions.moved_to`.
            ctx: The description of the chunk.

        Returns:
            The payload and the next state, which may reuse the memory of `state`.
        """

    @abstractmethod
    def open(self, payload: Payload, ctx: Context) -> Opened:
        """Parse a received payload and validate it completely, so that `add` cannot fail.

        A third-party codec decodes with the parameters that the payload was encoded with, even after a change of
        settings. A built-in codec may have its default parameters here, so it uses only `payload` and `ctx`.

        Args:
            payload: The received payload, which may be corrupt.
            ctx: The description of the chunk.

        Returns:
            The parsed payload, in any form that this codec's `add` takes.

        Raises:
            PayloadError: The bytes or the meta violate the format.
        """

    @abstractmethod
    def add(self, opened: Opened, out: Array) -> None:
        """Decode a chunk and add it to `out`.

        Args:
            opened: A result of `open`.
            out: The running sum, 1-d with `ctx.n` elements of a floating dtype.
        """

    def write(self, opened: Opened, out: Array) -> None:
        """Decode a chunk and overwrite `out` with it. By default, this zeroes `out` and calls `add`.

        Args:
            opened: A result of `open`.
            out: A 1-d floating-point array of the chunk's size, which need not be initialized.
        """
        out.fill(0)
        self.add(opened, out)

    def add_all(self, opened: Sequence[Opened], out: Array) -> None:
        """Decode several payloads of the same chunk, and add them to `out` in order.

        Args:
            opened: Results of `open`.
            out: The running sum, a 1-d floating-point array of the chunk's size.
        """
        for payload in opened:
            self.add(payload, out)

    def write_all(self, opened: Sequence[Opened], out: Array) -> None:
        """Overwrite `out` with the sum of several decoded payloads of the same chunk.

        By default, a single payload goes through `write`. Otherwise `out` is zeroed, and `add_all` is called.

        Args:
            opened: Results of `open`, in the order of summation.
            out: A 1-d floating-point array of the chunk's size, which need not be initialized.
        """
        if len(opened) == 1:
            self.write(opened[0], out)
        else:
            out.fill(0)
            self.add_all(opened, out)

    def sent_indices(self, opened: Opened) -> Array | None:
        """Return the elements at which a push counts in an outer optimizer's mean.

        Args:
            opened: A result of `open`.

        Returns:
            Distinct indices into the chunk, or None for all elements, which is the default.
        """
        return None

    def share_sent(self, payload: Payload, ctx: Context) -> float:
        """Return the fraction of elements that a payload sends as nonzero, possibly estimated.

        By default, this is the meta's `count`, which sparse codecs set, divided by `ctx.n`. Without a `count`, it is 1.

        Args:
            payload: The payload. It may be unvalidated, so its `count` is clamped.
            ctx: The description of the chunk.
        """
        count = payload.meta.get("count")
        return min(max(count, 0), ctx.n) / ctx.n if isinstance(count, int) else 1.0

    def relative_error(self, payload: Payload) -> float:
        """Return the expected squared error of an unbiased payload, divided by its input's squared norm.

        The scaled merge of local steps lengthens its step to make up for that noise. The default is 0, for unknown.

        Args:
            payload: A payload that `open` has accepted.
        """
        return 0.0

    def check(self, payload: Payload, ctx: Context) -> None:
        """Validate a payload by opening it.

        Args:
            payload: The received payload.
            ctx: The description of the chunk.

        Raises:
            PayloadError: The payload violates the format.
        """
        self.open(payload, ctx)

    def decode_add(self, payload: Payload, out: Array, ctx: Context) -> None:
        """Open a payload, and add the decoded chunk to `out`.

        Args:
            payload: The received payload.
            out: The running sum, 1-d with `ctx.n` elements of a floating dtype.
            ctx: The description of the chunk.

        Raises:
            PayloadError: The payload violates the format. `out` is then unchanged.
        """
        self.add(self.open(payload, ctx), out)


class FusedFeedback(Codec):
    """A codec that encodes x + residual and updates the residual in one pass, in `encode_feedback`.

    Args:
        params: An instance of the class attribute `params_type`. Default: None, for that class's defaults.

    Example:
        import numpy as np
        from kvstore.compression.codec import Context, FusedFeedback, Params, Payload
        from kvstore.compression.payloads import payload_bytes

        class RoundParams(Params, frozen=True, tag="round8"):
            pass

        class Round(FusedFeedback):
            params_type = RoundParams
            feedback = True

            def max_bytes(self, n, dtype):
                return n

            def encode_feedback(self, x, residual, state, ctx):
                codes = np.rint(x + residual).clip(-127, 127).astype(np.int8)
                residual += x - codes
                return Payload(codes.view(np.uint8)), state

            def open(self, payload, ctx):
                return payload_bytes(payload, ctx.n, ctx).view(np.int8)

            def add(self, opened, out):
                out += opened

        residual = np.zeros(2, np.float32)
        payload, _ = Round().encode_feedback(np.float32([1.25, 2.0]), residual, None, Context("w", n=2))
        print(payload.data, residual)  # [1 2] [0.25 0.  ]
    """

    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Encode one chunk without error feedback, by calling `encode_feedback` with a temporary zero residual.

        Args:
            x: The chunk, 1-d float32, which is not modified.
            state: The state that the previous call for this chunk returned, or None.
            ctx: The description of the chunk.

        Returns:
            The payload and the next state.
        """
        return self.encode_feedback(x, np.zeros_like(x), state, ctx)

    @abstractmethod
    def encode_feedback(self, x: Array, residual: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Encode x + residual, and do residual += x - decoded in place.

        It is called only if `max_bytes` is less than the uncompressed size.

        Args:
            x: The chunk, 1-d float32, which must not be modified.
            residual: The chunk's accumulated compression error. If this method raises, it must leave it as it was.
            state: The state that the previous call for this chunk returned, or None.
            ctx: The description of the chunk.

        Returns:
            The payload and the next state.
        """


class Scaled(Codec):
    """A codec with a threshold, clip or range that has to suit the gradient's scale; `sent_share` warns if not."""

    usual_shares: tuple[float, float] = (0.0, 1.0)
    """The minimum and maximum fraction of the elements that is sent if the codec's setting suits the gradient."""

    @abstractmethod
    def advice(self, threshold: float) -> str:
        """Return the advice for the warning about an unusual share of sent elements: which parameter to set, and how.

        `threshold` is the value that would suit the `2bit` codec for this gradient.
        """

    def is_set_to(self, threshold: float) -> bool:
        """Return whether the codec already has about the setting that `advice` would recommend for `threshold`.

        An unusual share of sent elements is then a property of the gradient, and gets no warning. The default is False.
        """
        return False
