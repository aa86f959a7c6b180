"""Keeps a codec's buckets whole, although keys are encoded chunk by chunk.

A bucket is a run of elements of the flat key that share a scale or a rotation (`Codec.bucket_elements`). Where a chunk
would end inside one, the key is pushed as a single payload, as with a codec whose unit is the key. Pulls have no such
form, so they are refused.

A built-in default size is the exception, because a job must not be refused for a size that nobody chose. It divides the
default chunks. With another `chunk_elements`, the last bucket of each chunk is shorter, and a warning says so.
"""

from __future__ import annotations

import logging
from functools import cache

from kvstore.compression.codec import BLOCK, Codec, chunk_length, parameter_error
from kvstore.compression.plugins import is_built_in
from kvstore.compression.registry import codec_named
from kvstore.shared_types import Key

log = logging.getLogger("kvstore")


def is_encoded_whole(codec: Codec, elements: int, length: int) -> bool:
    """Return whether a key of so many `elements`, in chunks of this `length`, is encoded as one payload."""
    if codec.unit == "key":
        return True
    if elements <= length or length % codec.bucket_elements == 0:
        return False
    return not _gives_way(codec)


@cache
def _gives_way(codec: Codec) -> bool:
    """Return whether chunks may cut this codec's buckets, and if so, warn of it once."""
    if not is_built_in(codec.params) or codec.bucket_elements != codec_named(codec.params.type).bucket_elements:
        return False
    log.warning(
        "compression: chunk_elements is no multiple of %d, the default %s of %s, so each chunk ends with a shorter "
        "one. Set KVSTORE_CHUNK_ELEMENTS to a multiple of it",
        codec.bucket_elements,
        _parameter(codec),
        codec.params.type,
    )
    return True


def check_pulls(codec: Codec, key: Key, elements: int, chunk_elements: int) -> None:
    """Raise ParameterError if this key's chunks, in which values are pulled, would cut the buckets of `codec`."""
    length = chunk_length(elements, chunk_elements)
    if codec.unit == "chunk" and is_encoded_whole(codec, elements, length):
        allowed = f"a divisor of {length} for pulls, because key {key!r} is pulled in chunks of that many elements"
        error = parameter_error(_parameter(codec), codec.bucket_elements, allowed)
        error.key = key
        raise error


def whole_reason(codec: Codec) -> str:
    """Return what a message about a key that is encoded whole adds if the buckets are the cause."""
    if codec.unit == "key":
        return ""
    name = _parameter(codec)
    size = codec.bucket_elements
    return (
        f". The key is encoded whole because its chunks would cut {name}={size}; that is not needed with a "
        f"{name} that divides both {BLOCK} and chunk_elements"
    )


def _parameter(codec: Codec) -> str:
    return "block" if "block" in codec.params.__struct_fields__ else "bucket_size"
