"""The launcher: on a device, and as far as it goes without one (its text is checked in test_text.py)."""

from __future__ import annotations

import ast
from types import ModuleType

import numpy as np
import pytest

from kvstore.compression.codec import Context
from kvstore.compression.encoder import KeyEncoder
from kvstore.compression.kernels.cuda import sources as cuda_text
from kvstore.compression.registry import codec_named, parse_params
from kvstore.errors import ArrayError, NonFiniteError


def test_launches_every_kernel_by_its_name() -> None:
    texts = [path.read_text() for path in cuda_text.FOLDER.glob("*.py")]
    calls = [node for text in texts for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Call)]
    launched = {
        call.args[0].value
        for call in calls
        if isinstance(call.func, ast.Name) and call.func.id == "launch" and isinstance(call.args[0], ast.Constant)
    }
    assert launched == set(cuda_text.files_by_kernel())


@pytest.mark.gpu
@pytest.mark.cupy
@pytest.mark.parametrize("threshold", ["auto", 0.5])
def test_a_key_on_the_device_is_encoded_there_and_decoded_anywhere(
    cupy: ModuleType, rng: np.random.Generator, threshold: str | float
) -> None:
    n = 300_000
    on_host, on_device = (KeyEncoder("w", n, np.dtype(np.float32)) for _ in range(2))
    params, codec = parse_params({"type": "2bit", "threshold": threshold}), codec_named("2bit")
    for round in (1, 2, 3):
        gradient = rng.standard_normal(n).astype(np.float32)
        host = list(on_host.encode(on_host.prepare(gradient, params, round)))
        device = list(on_device.encode(on_device.prepare(cupy.asarray(gradient), params, round)))
        for ours, theirs in zip(host, device, strict=True):
            assert isinstance(theirs.payload.data, np.ndarray)
            assert ours.payload.data.tobytes() == theirs.payload.data.tobytes()
            out, ctx = cupy.zeros(ours.n, np.float32), Context("w", ours.n)
            expected = np.zeros(ours.n, np.float32)
            codec.decode_add(theirs.payload, out, ctx)
            codec.decode_add(ours.payload, expected, ctx)
            assert out.get().tobytes() == expected.tobytes()
    assert on_host.state()["residual"].tobytes() == on_device.state()["residual"].tobytes()


@pytest.mark.gpu
@pytest.mark.cupy
def test_refuses_on_the_device_too(cupy: ModuleType) -> None:
    encoder = KeyEncoder("w", 100, np.dtype(np.float32))
    gradient = cupy.ones(100, np.float32)
    gradient[7] = np.nan
    with pytest.raises(NonFiniteError):
        encoder.prepare(gradient, parse_params({"type": "2bit"}))
    from kvstore.compression.kernels.cuda import twobit as kernels_cupy

    with pytest.raises(ArrayError):
        kernels_cupy.decode2([cupy.zeros(4, np.uint8)], 0.5, cupy.zeros(100, np.float32), False)
