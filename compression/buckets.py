"""Keeps a codec's buckets whole, although keys are encoded chunk by chunk.

A bucket is a run of elements of the flat key that share a scale or a rotation (`Codec.bucket_elements`). If a chunk
would end inside a bucket, the key is pushed as a single payload, as with a codec whose unit is the key. Pulls are
always sent in chunks, so such a setting is refused for pulls.

A built-in codec's default bucket size is the exception, because a job must not be refused for a size that the user did
not choose. That size divides the default chunks. With another `chunk_elements`, the last bucket of each chunk is
shorter.
"""

from __future__ import annotations

from functools import cache

from kvstore.compression.codec import BLOCK, Codec, chunk_length, parameter_error
from kvstore.compression.plugins import is_built_in
from kvstore.compression.registry import codec_named
from kvstore.shared_types import Key


def is_encoded_whole(codec: Codec, elements: int, length: int) -> bool:
    """Return whether `codec` encodes a key as one payload instead of chunk by chunk.

    That is so if the codec's unit is the key, or if the chunks would cut its buckets. A built-in codec's default
    buckets may be cut. `elements` is the size of the key, and `length` the size of its chunks.
    """
    if codec.unit == "key":
        return True

    # A key of a single chunk is never cut, and neither are buckets that divide the chunk's length.
    if elements <= length or length % codec.bucket_elements == 0:
        return False
    return not _allows_cut_buckets(codec)


@cache
def _allows_cut_buckets(codec: Codec) -> bool:
    """Return whether chunks may cut this codec's buckets, which only a built-in codec's default size allows."""
    return is_built_in(codec.params) and codec.bucket_elements == codec_named(codec.params.type).bucket_elements


def check_pulls(codec: Codec, key: Key, elements: int, chunk_elements: int) -> None:
    """Raise ParameterError if the chunks in which a key is pulled would cut the buckets of the pull codec.

    A built-in codec with its default bucket size is accepted, and so is a codec whose unit is the key.
    """
    length = chunk_length(elements, chunk_elements)
    if codec.unit == "chunk" and is_encoded_whole(codec, elements, length):
        allowed = f"a divisor of {length} for pulls, because key {key!r} is pulled in chunks of that many elements"
        error = parameter_error(_parameter(codec), codec.bucket_elements, allowed)
        error.key = key
        raise error


def explain_whole_encoding(codec: Codec) -> str:
    """Return a sentence for error messages that explains why a key is encoded whole, and how to avoid that.

    The text begins with ". ", so that it can be appended. It is empty if the codec always encodes whole keys.
    """
    if codec.unit == "key":
        return ""
    name = _parameter(codec)
    size = codec.bucket_elements
    return (
        f". The key is encoded whole because its chunks would cut {name}={size}; that is not needed with a "
        f"{name} that divides both {BLOCK} and chunk_elements"
    )


def _parameter(codec: Codec) -> str:
    """Return the name of the codec's parameter that sets its bucket size: "block" or "bucket_size"."""
    return "block" if "block" in codec.params.__struct_fields__ else "bucket_size"
