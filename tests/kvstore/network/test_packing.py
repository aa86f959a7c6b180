"""Packing loses nothing, shrinks scales and headers, and refuses what is corrupt."""

import struct
import zlib
from unittest.mock import Mock

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.compression.codec import Context
from kvstore.compression.registry import codec_named
from kvstore.errors import ProtocolError
from kvstore.network.packed import PackedTransport
from kvstore.network.packing import MARK, MAX_PACKED_BYTES, Packer, is_packed, unpack

HEADER = b"model.layers.0.lora_A.weight" * 20


@pytest.fixture
def rng():
    return np.random.default_rng(0)


@given(st.lists(st.tuples(st.integers(0, 40_000), st.binary(max_size=300)), max_size=5))
def test_any_frames_come_back_as_they_were(parts):
    message = [HEADER, *(bytes(zeros) + rest for zeros, rest in parts)]
    packed = Packer().pack(message)
    assert is_packed(packed)
    assert unpack(packed[0]) == message


def test_a_view_of_floats_comes_back_as_its_bytes():
    table = np.eye(8)
    assert unpack(Packer().pack([HEADER, table.data, np.empty((0, 3)).data])[0]) == [HEADER, table.tobytes(), b""]


@pytest.mark.parametrize("shape", [(16, 4096), (4096, 16)])
def test_the_scales_of_a_lora_matrix_shrink(shape, rng):
    x = rng.standard_normal(16 * 4096, np.float32)
    payload, _ = codec_named("balanced").encode(x, None, Context(key="w", n=x.size, shape=shape, dtype=x.dtype))
    (packed,) = Packer().pack([HEADER, payload.data.data])
    assert [round(8 * size / x.size, 1) for size in (payload.nbytes, len(packed))] == [2.5, 2.1]


def test_a_table_of_equal_rows_takes_less_than_one_of_them(rng):
    table = np.tile(rng.integers(-1, 100, 600), (8, 1))
    message = [HEADER, b"\1\2" * 99, table.tobytes(), b"\3" * 99]
    (packed,) = Packer().pack(message)
    assert unpack(packed) == message
    assert len(packed) < table[0].nbytes


def test_tiny_random_and_huge_messages_are_not_copied(rng):
    for message in ([b"ack"], [HEADER, rng.bytes(100_000)], [HEADER, bytes(MAX_PACKED_BYTES)]):
        assert Packer().pack(message) is message


def test_remembered_payloads_serve_only_the_same_frames():
    packer, zeros, ones = Packer(), bytes(500), b"\1" * 500
    for message in ([b"a", zeros], [b"b", zeros], [b"b", ones], [b"b", ones, zeros], [b"b", ones]):
        assert unpack(packer.pack(message)[0]) == message


def test_a_message_of_the_wrong_length_is_refused(rng):
    (packed,) = Packer().pack([HEADER, bytes(100) + rng.bytes(100)])
    for damaged in [packed + b"\0", *(packed[:size] for size in range(len(packed)))]:
        with pytest.raises(ProtocolError, match="a packed message"):
            unpack(damaged)


@pytest.mark.parametrize(
    ("count", "size", "text"), [(0, MAX_PACKED_BYTES + 1, "holds more than"), (4097, 0, "limit is 4096")]
)
def test_a_message_beyond_the_limits_is_refused(count, size, text):
    index = zlib.compress(bytes(size), wbits=-15)
    with pytest.raises(ProtocolError, match=text):
        unpack(struct.pack("<cIII", MARK, count, len(index), 0) + index)


def test_a_transport_packs_for_far_peers_and_for_those_that_do():
    inner = Mock()
    transport = PackedTransport(inner, far={"far"})
    inner.receive.return_value = [("packs", Packer().pack([HEADER])), ("near", [HEADER]), ("corrupt", [MARK])]
    assert transport.receive(0) == [("packs", [HEADER]), ("near", [HEADER]), ("corrupt", [MARK])]
    for peer in ("far", "packs", "near", "corrupt"):
        transport.send(peer, [HEADER])
    assert [is_packed(call.args[1]) for call in inner.send.call_args_list] == [True, True, False, False]
