"""EDEN and DRIVE: a chunk is rotated at random, so that its elements are nearly normal, and quantised to few bits.

EDEN (Vargaftik et al. 2022, arXiv:2108.08842): y = H D x (D random signs, H a Hadamard matrix), z = y / |x| is rounded
to the centroids c that are best for N(0, 1) (Lloyd, Max), and the decoder returns s D H c with s = |x|^2 / <y, c>,
which is unbiased over uniformly random rotations. With Hadamard rotations, vectors that a few elements dominate keep a
bias of some percent. DRIVE (Vargaftik et al. 2021, arXiv:2105.08339) is the one-bit form, where c is the sign. With
`scaled`, s = <y, c> / (d |c|^2) for d elements: the projection on D H c, whose error never exceeds the input.

Blocks: `block` elements each; the last one is padded with zeros to a power of two, at least 64. Bytes: a float32 scale
for each block, then `bits` for each padded element; `kernels.reference.eden` says in which order. The signs of all
blocks are drawn from the Philox stream (`philox`, purpose rotation) whose key is in the payload; each worker and round
has its own, so errors average out over workers.

Decoding gives the same bits everywhere, so equal copies stay equal when each adds the same payload.
"""

from __future__ import annotations

from functools import cache, lru_cache
from typing import Annotated, Any, ClassVar

import msgspec
import numpy as np

from kvstore.compression.codec import BLOCK, Array, Codec, Context, Opened, Params, Payload, State, parameter_error
from kvstore.compression.conversions import empty_bytes
from kvstore.compression.kernels.choose import kernels_for
from kvstore.compression.kernels.philox import StreamPurpose, stream_key
from kvstore.compression.kernels.reference.dense import blocks_of
from kvstore.compression.kernels.reference.eden import LEVELS, MIN_BLOCK_WIDTH, largest_scale, padded_size
from kvstore.compression.payloads import add_into, payload_bytes, payload_error, payload_integer, write_into

_MAX_BLOCK = 65536
"""The maximum number of elements that are rotated together."""
_MAX_CODE_BITS = max(LEVELS)
"""The maximum number of bits per element."""
_SCALE = np.dtype("<f4")
_WORD = np.dtype("<u4")


class DriveParams(Params, frozen=True, tag="drive"):
    """The parameters of the `drive` codec.

    Attributes:
        block: The number of elements that are rotated together, a power of two. Larger blocks are closer to normally
            distributed, and slower.
        scaled: Use the scale with the least error. That is biased, but suits error feedback.
    """

    block: Annotated[int, msgspec.Meta(ge=MIN_BLOCK_WIDTH, le=_MAX_BLOCK)] = 4096
    scaled: bool = False

    def __post_init__(self) -> None:
        """Validate the fields as `Params` does, and raise ParameterError unless `block` is a power of two."""
        super().__post_init__()
        if self.block & (self.block - 1):
            raise parameter_error("block", self.block, f"a power of two from {MIN_BLOCK_WIDTH} to {_MAX_BLOCK}")


class EdenParams(DriveParams, frozen=True, tag="eden"):
    """The parameters of the `eden` codec: those of `drive`, and the number of `bits` per element."""

    bits: Annotated[int, msgspec.Meta(ge=1, le=4)] = 2


class Eden(Codec):
    """Random rotation, then the best few levels for a normal distribution; unbiased."""

    params_type: ClassVar[type[Params]] = EdenParams
    params: DriveParams
    pull_condition = "from 2 bits"
    fixed_payload_size = True
    whole_levels = False
    """Whether two-bit codes decode to integer levels, which is faster. See `kernels.reference.eden.levels_of`."""

    def __init__(self, params: Params | None = None) -> None:
        """Set `block`, `bits` (1 for `drive`) and the codec's properties from the parameters.

        Without `scaled` the codec is unbiased and takes no error feedback. With it, it is a biased contraction, and has
        error feedback by default. It suits pulls from 2 bits.
        """
        super().__init__(params)
        self.block = self.params.block
        scaled = self.params.scaled

        # The default block size is only an upper limit, so that `auto` suits chunks of any length.
        if self.block != BLOCK:
            self.bucket_elements = self.block

        self.bits = self.params.bits if isinstance(self.params, EdenParams) else 1
        self.unbiased = not scaled
        self.contraction = self.feedback = self.takes_feedback = scaled
        self.suits_pulls = self.bits >= 2
        self.suits_two_stages = True  # Set on the instance, so that it holds for subclasses too.

    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        """Return the exact payload size: four bytes per block, and `bits` bits per padded element."""
        return _size(n, self.block, self.bits)

    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Rotate and quantise each block, and return the payload of scales and codes. The state is unchanged."""
        stream = self._stream(ctx)
        data = empty_bytes(_size(ctx.n, self.block, self.bits), x)
        if ctx.n:
            kernels = kernels_for("eden", x)
            scales, codes = _split(data, ctx.n, self.block)
            rule = self.block, self.bits, self.params.scaled
            kernels.encode(x, stream, ctx.chunk, *rule, scales, codes, self.whole_levels)
        return Payload(data, {"stream": stream, "bits": self.bits, "block": self.block}), state

    def _stream(self, ctx: Context) -> int:
        """Return the Philox key of the rotation's random signs. It depends on the seed, rank, key and round."""
        return stream_key(ctx.seed, StreamPurpose.ROTATION, ctx.rank, ctx.key, ctx.earlier + ctx.round)

    def open(self, payload: Payload, ctx: Context) -> Opened:
        """Validate a payload, and return `(scales, codes, stream, chunk, block, bits)` for the decoding kernel.

        Every bit pattern is a valid code, so only the meta, the size and the scales are checked.
        """
        stream = payload_integer(payload, "stream", 0, 2**64 - 1, ctx)
        bits = payload_integer(payload, "bits", 1, _MAX_CODE_BITS, ctx)
        block = payload_integer(payload, "block", MIN_BLOCK_WIDTH, _MAX_BLOCK, ctx)

        # This is nonzero unless `block` is a power of two.
        if block & (block - 1):
            raise payload_error(ctx, f"the payload is corrupt: invalid block size {block}")

        # As unsigned integers, the bits of NaN and of negative floats also exceed those of the largest valid scale.
        scales, codes = _split(payload_bytes(payload, _size(ctx.n, block, bits), ctx), ctx.n, block)
        if scales.size and _largest_word(scales) > _largest_bits(bits, block):
            raise payload_error(ctx, "the payload is corrupt: a scale is negative, too large, or NaN")
        return scales, codes, stream, ctx.chunk, block, bits

    def add(self, opened: Opened, out: Array) -> None:
        """Decode an opened payload, undo its rotation, and add it to `out`. An empty chunk does nothing."""
        if out.size:
            add_into(out, kernels_for("eden", out).decode, *opened, True)

    def write(self, opened: Opened, out: Array) -> None:
        """Decode an opened payload, undo its rotation, and overwrite `out`. An empty chunk does nothing."""
        if out.size:
            write_into(out, kernels_for("eden", out).decode, *opened, False)


class Drive(Eden):
    """Random rotation, then the sign alone; unbiased, one bit an element."""

    params_type: ClassVar[type[Params]] = DriveParams
    fixed_payload_size = True


@cache
def _largest_bits(bits: int, block: int) -> int:
    """Return the float32 bit pattern of the largest valid scale, as an integer.

    Non-negative floats are ordered like their bit patterns, so one integer comparison validates a scale.
    """
    return int(np.float32(largest_scale(bits, block)).view(np.uint32))


def _largest_word(scales: Array) -> int:
    """Return the largest bit pattern among the float32 `scales`, read as unsigned integers."""
    words = scales.view(_WORD)
    if type(words) is np.ndarray:
        return int(words.item(words.argmax()))  # `max` takes several times as long for a few elements.
    return int(words.max())


@lru_cache(maxsize=1024)
def _size(n: int, block: int, bits: int) -> int:
    """Return the payload size in bytes for `n` elements: a float32 scale per block, and the padded codes."""
    return 4 * blocks_of(n, block) + bits * padded_size(n, block) // 8


def _split(data: Array, n: int, block: int) -> tuple[Array, Array]:
    """Return views of the two parts of a payload of `n` elements: its float32 scales and its uint32 code words."""
    scale_bytes = 4 * blocks_of(n, block)
    return data[:scale_bytes].view(_SCALE), data[scale_bytes:].view(_WORD)
