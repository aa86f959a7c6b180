"""The QSGD operator: three twins, one result, bit for bit."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from kvstore.compression.kernels.codings import Coding, encode
from kvstore.compression.kernels.reference import qsgd as qsgd_numpy
from tests.compression.conftest import cupy_or_skip


@pytest.fixture
def twin(twin_of: Callable[[str], Any]) -> Any:
    return twin_of("qsgd")


def gradients(n: int, rng: np.random.Generator) -> list[Any]:
    x = rng.standard_normal(n).astype(np.float32)
    with_zeros = x.copy()
    with_zeros[: n // 2] = -0.0
    return [x, with_zeros, x * np.float32(1e-41), x * np.float32(1e37), np.zeros(n, np.float32)]


@pytest.mark.slow
@pytest.mark.parametrize("l2", [False, True])
@pytest.mark.parametrize("s", [1, 7, 127, 32767])
@pytest.mark.parametrize(("n", "d"), [(1, 1), (9, 7), (65, 64), (1000, 3), (2051, 512), (700, 1024)])
def test_twins_agree(twin: Any, n: int, d: int, s: int, l2: bool, rng: np.random.Generator) -> None:
    for x in gradients(n, rng):
        norms, levels = qsgd_numpy.quantise(x, d, s, l2, 0x123456789ABCDEF0, 5)
        own_norms, own_levels = twin.quantise(x, d, s, l2, 0x123456789ABCDEF0, 5)
        assert own_norms.tobytes() == norms.tobytes()
        assert own_levels.tobytes() == levels.tobytes()
        for add in (False, True):
            expected, out = np.full(n, 0.5, np.float32), np.full(n, 0.5, np.float32)
            qsgd_numpy.dequantise(levels, norms, d, s, expected, add)
            twin.dequantise(levels, norms, d, s, out, add)
            assert out.tobytes() == expected.tobytes()


@pytest.mark.parametrize("s", [7, 127])
@pytest.mark.parametrize(("n", "d"), [(1, 2), (9, 4), (65, 64), (1001, 512), (700, 1024)])
def test_fixed_width_decoded_in_one_pass_is_the_same(
    twin: Any, n: int, d: int, s: int, rng: np.random.Generator
) -> None:
    for x in gradients(n, rng):
        norms, levels = qsgd_numpy.quantise(x, d, s, False, 9, 1)
        _, data, _ = encode(Coding.FIXED, levels, s)
        for add in (False, True):
            dequantised = np.full(n, 0.5, np.float32)
            qsgd_numpy.dequantise(levels, norms, d, s, dequantised, add)
            for module in (qsgd_numpy, twin):
                out = np.full(n, 0.5, np.float32)
                module.decode_fixed(data, norms, d, 1 + s.bit_length(), out, add)
                assert out.tobytes() == dequantised.tobytes()


@pytest.mark.gpu
@pytest.mark.cupy
def test_device_agrees(rng: np.random.Generator) -> None:
    cupy = cupy_or_skip()
    from kvstore.compression.kernels.cuda import qsgd as qsgd_cupy

    for x in gradients(2051, rng):
        norms, levels = qsgd_numpy.quantise(x, 512, 7, True, 3, 1)
        own_norms, own_levels = qsgd_cupy.quantise(cupy.asarray(x), 512, 7, True, 3, 1)
        assert own_norms.tobytes() == norms.tobytes()
        assert own_levels.tobytes() == levels.tobytes()
        expected, out = np.ones(2051, np.float32), cupy.ones(2051, np.float32)
        qsgd_numpy.dequantise(levels, norms, 512, 7, expected, True)
        qsgd_cupy.dequantise(levels, norms, 512, 7, out, True)
        assert out.get().tobytes() == expected.tobytes()
