"""Chunks of a key, the same for any number of servers; which server holds them; published vectors of the hash."""

from __future__ import annotations

import math

import pytest

from kvstore.compression.codec import CHUNK_ELEMENTS
from kvstore.compression.kernels.philox import key_hash
from kvstore.server.measure.codecs import resnet50_shapes
from kvstore.shared_types import Key
from kvstore.values.chunks import Placement, chunk_count, chunk_range

# printf 'sweight' | b2sum -l 64, and so on; the eight bytes read as a little-endian number
VECTORS: list[tuple[Key, int]] = [
    ("weight", 14991316226055756299),
    ("", 16027976456189790694),
    ("größe", 9148303257022039690),
    ("3", 6510796145760724968),
    (0, 3938860082335825607),
    (1, 13097024338345222906),
    (3, 4656314228866595883),
    (-1, 9376631684097872765),
    (9223372036854775807, 8656198280053262570),
    (-9223372036854775808, 1340151813091864102),
]


@pytest.mark.parametrize(("key", "expected"), VECTORS)
def test_hash_vectors(key: Key, expected: int) -> None:
    assert key_hash(key) == expected


def test_int_and_str_keys_differ() -> None:
    assert key_hash(3) != key_hash("3")
    assert key_hash(1) == key_hash(1)
    assert key_hash(True) == key_hash(1), "equal keys have equal hashes, whatever was asked first"


@pytest.mark.parametrize(
    ("elements", "size", "ranges"),
    [
        (0, 64, [(0, 0)]),
        (1, 64, [(0, 1)]),
        (64, 64, [(0, 64)]),
        (65, 64, [(0, 64), (64, 65)]),
        (200, 64, [(0, 64), (64, 128), (128, 192), (192, 200)]),
    ],
)
def test_chunks(elements: int, size: int, ranges: list[tuple[int, int]]) -> None:
    assert [chunk_range(chunk, elements, size) for chunk in range(chunk_count(elements, size))] == ranges


@pytest.mark.parametrize("elements", [2**53 + 1, 2**62, 2**1984])
def test_chunks_of_absurd_sizes_are_counted_exactly(elements: int) -> None:
    """A quotient of floats is wrong from 2**53 on, and overflows at 2**1024."""
    assert chunk_count(elements, 64) == elements // 64 + (elements % 64 > 0)


def chunk_sizes(elements: int) -> list[int]:
    """Bytes of the chunks of a float32 array."""
    ranges = (chunk_range(chunk, elements, CHUNK_ELEMENTS) for chunk in range(chunk_count(elements, CHUNK_ELEMENTS)))
    return [4 * (stop - start) for start, stop in ranges]


MODELS = {
    "perceptron": [784 * 256, 256, 256 * 10, 10],
    "resnet50": [math.prod(shape) for shape in resnet50_shapes()],
    "large": [25_000_000],
    "equal": [1000] * 100,
}


@pytest.mark.parametrize("one_by_one", [False, True])
@pytest.mark.parametrize("servers", [2, 3, 4, 8])
@pytest.mark.parametrize("model", MODELS)
def test_every_server_gets_its_share_of_a_model(model: str, servers: int, one_by_one: bool) -> None:
    """The mean, or as little as chunks of the largest key allow; placed by size, or each when it comes."""
    sizes = [chunk_sizes(elements) for elements in MODELS[model]]
    placement = Placement(servers)
    for key, chunks in enumerate(sizes if one_by_one else sorted(sizes, key=sum, reverse=True)):
        placement.place(key, chunks)
    total, largest = sum(map(sum, sizes)), max(sizes, key=sum)
    assert sum(placement.load) == total
    assert max(placement.load) <= 1.25 * max(total / servers, largest[0] * math.ceil(len(largest) / servers))


@pytest.mark.parametrize("servers", [2, 4])
def test_a_small_model_fills_two_and_four_servers(servers: int) -> None:
    placement = Placement(servers)
    for key, elements in enumerate(MODELS["perceptron"]):
        placement.place(key, chunk_sizes(elements))
    assert max(placement.load) <= 1.05 * sum(placement.load) / servers


def test_a_key_stays_where_it_is() -> None:
    placement = Placement(3)
    assert [placement.place(key, [size]) for key, size in (("a", 9), ("b", 5), ("c", 3), ("d", 1))] == [0, 1, 2, 2]
    assert placement.place("a", [100, 100]) == 0
    assert placement.load == [9, 5, 4]
