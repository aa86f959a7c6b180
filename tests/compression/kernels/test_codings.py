"""Every coding: the published codewords and test vectors, both twins bit for bit, exact lengths, hostile bits."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from kvstore.compression.kernels import choose, codings
from kvstore.compression.kernels.codings import MAX_UNARY_LEVEL, Coding, decode, encode, max_stream_bits, omega
from kvstore.compression.kernels.huffman import BrokenCodeError

TWINS = ("reference", "cpu")
WORDS = {1: "0", 2: "100", 3: "110", 4: "101000", 5: "101010", 6: "101100", 7: "101110", 8: "1110000"}
WORDS |= {15: "1111110", 16: "10100100000", 17: "10100100010", 31: "10100111110", 32: "101011000000"}
WORDS |= {100: "1011011001000", 1000: "11100111111010000"}
VECTOR = np.array([0, 1, -2, 0, 0, 3, -1], np.int16)
SETTINGS = settings(deadline=None, max_examples=60)


def use(twin: str) -> None:
    choose.host_backend = lambda: twin  # type: ignore[assignment]


@pytest.fixture(autouse=True)
def _restored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(choose, "host_backend", choose.host_backend)


def read_omega(text: str) -> tuple[int, int]:
    """The rule of the paper, word for word: the number, and the bits it took."""
    k, at = 1, 0
    while text[at] == "1":
        k, at = int(text[at : at + k + 1], 2), at + k + 1
    return k, at + 1


def sample(rng: np.random.Generator, m: int, s: int) -> Any:
    scale = rng.choice([0.3, 1, s / 3, s])
    return np.clip(np.rint(rng.standard_normal(m) * scale), -s, s).astype(np.int16)


def possible(s: int) -> list[Coding]:
    return [coding for coding in Coding if coding != Coding.AUTO and (coding != Coding.UNARY or s <= MAX_UNARY_LEVEL)]


def results(coding: Coding, data: Any, bits: int, m: int, s: int) -> list[Any]:
    """What each twin reads, None where it refuses."""
    found = []
    for twin in TWINS:
        use(twin)
        try:
            levels: Any = decode(coding, data, bits, m, s)
            assert (np.abs(levels.astype(int)) <= s).all()
            found.append(levels.tobytes())
        except BrokenCodeError:
            found.append(None)
    return found


@pytest.mark.parametrize(("k", "word"), WORDS.items())
def test_omega_codewords(k: int, word: str) -> None:
    assert omega(k) == word


def test_omega_is_read_back() -> None:
    numbers = [*range(1, 5000), *range(5000, 10**6, 997), 10**6]
    numbers += [int(k) for k in np.random.default_rng(0).integers(1, 2**63, 2000)]
    for k in numbers:
        assert read_omega(omega(k) + "1010") == (k, len(omega(k)))


@pytest.mark.parametrize("twin", TWINS)
@pytest.mark.parametrize(
    ("coding", "data", "bits"),
    [
        (Coding.ELIAS_DENSE, "13814600", 25),
        (Coding.ELIAS_DENSE_NZ, "469424", 22),
        (Coding.ELIAS_SPARSE, "04000000080000008c31a0", 84),
        (Coding.UNARY, "4d3940", 18),
        (Coding.FIXED, "0700e8", 21),
    ],
)
def test_published_vector(twin: str, coding: Coding, data: str, bits: int) -> None:
    use(twin)
    _, out, count = encode(coding, VECTOR, 3)
    assert (out.tobytes().hex(), count) == (data, bits)
    assert decode(coding, out, count, 7, 3).tolist() == VECTOR.tolist()


@pytest.mark.parametrize("s", [1, 2, 7, 8, 23, 30, 127, 128, 255, 256, 32767])
def test_twins_write_the_same_bits_and_read_them_back(s: int, rng: np.random.Generator) -> None:
    for m in (0, 1, 2, 5, 64, 333, 2051, 4099):
        levels, exact = sample(rng, m, s), {}
        for coding in [*possible(s), Coding.AUTO]:
            written = []
            for twin in TWINS:
                use(twin)
                written.append(encode(coding, levels, s))
            (taken, data, bits), other = written
            assert (other[0], other[1].tobytes(), other[2]) == (taken, data.tobytes(), bits)
            assert data.size == -(-bits // 8)
            assert bits <= max_stream_bits(taken, m, s)
            assert results(taken, data, bits, m, s) == [levels.tobytes()] * 2
            exact[coding] = bits
        assert exact.pop(Coding.AUTO) == min(exact.values())


@pytest.mark.parametrize("s", [4, 5, 7, 64, 127])
@pytest.mark.parametrize("times", [1, 2])
def test_nibbles_and_bytes_hold_the_codewords_of_the_fixed_coding(s: int, times: int) -> None:
    levels = np.tile(np.arange(-s, s + 1, dtype=np.int16), times)
    _, data, bits = encode(Coding.FIXED, levels, s)
    expected = "".join(codings.codeword(Coding.FIXED, level, s) for level in levels.tolist())
    assert "".join(map(str, np.unpackbits(data))) == expected + "0" * (-bits % 8)
    assert results(Coding.FIXED, data, bits, levels.size, s) == [levels.tobytes()] * 2
    data[0] = 0x80  # -0
    assert results(Coding.FIXED, data, bits, levels.size, s) == [None, None]


@pytest.mark.parametrize("s", [1, 300])
def test_long_distances(s: int) -> None:
    """Beyond every table."""
    levels = np.zeros(1_000_003, np.int16)
    levels[[0, 4094, 8190, 12287, 600_000, 1_000_002]] = [1, -1, s, -s, 1, s]
    _, data, bits = encode(Coding.ELIAS_SPARSE, levels, s)
    assert results(Coding.ELIAS_SPARSE, data, bits, levels.size, s) == [levels.tobytes()] * 2
    use("reference")
    assert encode(Coding.ELIAS_SPARSE, levels, s)[1].tobytes() == data.tobytes()


# levels that are all ones do not loop and take no memory: 64 one bits begin no codeword
@SETTINGS
@example(data=b"\xff" * 8, cut=0, m=3, s=7)
@example(data=b"\xff" * 80, cut=0, m=2050, s=32767)
@given(
    data=st.binary(max_size=200),
    cut=st.integers(0, 7),
    m=st.integers(0, 60),
    s=st.sampled_from([1, 5, 7, 9, 30, 127, 32767]),
)
def test_hostile_bits_are_refused_alike(data: bytes, cut: int, m: int, s: int) -> None:
    bits, array = max(8 * len(data) - cut, 0), np.frombuffer(data, np.uint8)
    for coding in possible(s):
        first, second = results(coding, array, bits, m, s)
        assert first == second, coding


@SETTINGS
@given(seed=st.integers(0, 2**32), m=st.integers(1, 3000), s=st.sampled_from([3, 7, 23, 200]), flips=st.integers(1, 3))
def test_damaged_bits_are_refused_alike(seed: int, m: int, s: int, flips: int) -> None:
    rng = np.random.default_rng(seed)
    levels = sample(rng, m, s)
    for coding in possible(s):
        _, data, bits = encode(coding, levels, s)
        damaged = data.copy()
        for _ in range(flips if data.size else 0):
            damaged[rng.integers(data.size)] ^= 1 << rng.integers(8)
        for budget in (bits, max(bits - int(rng.integers(1, 9)), 0)):
            first, second = results(coding, damaged[: -(-budget // 8)], budget, m, s)
            assert first == second, coding


def test_too_long_codes_stop_at_once() -> None:
    for coding in (Coding.ELIAS_DENSE, Coding.ELIAS_DENSE_NZ, Coding.ELIAS_SPARSE):
        assert results(coding, np.full(4096, 255, np.uint8), 8 * 4096, 10, 32767) == [None, None]


def test_a_coding_of_pairs_has_no_codeword_per_level() -> None:
    with pytest.raises(ValueError, match="codeword per level"):
        codings.codeword(Coding.HUFFMAN, 1, 7)
