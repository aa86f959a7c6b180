"""Each codec gives the same bits on a `device` store with CuPy arrays on two devices as with NumPy arrays."""

import numpy as np
import pytest

import kvstore
from kvstore.compression.registry import known_names
from scripts.tools.fake_cuda import cupy_adapter, cupy_trace

pytestmark = [pytest.mark.gpu, pytest.mark.cupy]

SHAPES = {"matrix": (67, 131), "vector": (4099,)}
"""No size is a multiple of a vector load, of a warp or of a codec's block."""
SETTINGS = [
    *({"type": name} for name in sorted({"auto", *known_names()} - {"none"})),
    {"type": "2bit", "threshold": 0.5},
    {"type": "2bit", "threshold": "auto"},
    {"type": "auto", "bits": 4},
    {"type": "eden", "bits": 3},
    {"type": "fp8", "format": "e5m2"},
    {"type": "int8", "rounding": "stochastic"},
    {"type": "topk", "ratio": 0.3},
]


def pulled(params, put):
    """Return the sums of three rounds, so that residuals matter too."""
    random, sums = np.random.default_rng(11), []
    with kvstore.create("device") as kv:
        kv.set_gradient_compression(params)
        for key, shape in SHAPES.items():
            kv.init(key, put(np.zeros(shape, np.float32), 0))
        for _ in range(3):
            for key, shape in SHAPES.items():
                gradients = random.standard_normal((2, *shape), np.float32)
                gradients[:, 5] = 0
                outs = [put(np.zeros(shape, np.float32), device) for device in (0, 1)]
                kv.pushpull(key, [put(gradient, device) for device, gradient in enumerate(gradients)], out=outs)
                sums += [out if isinstance(out, np.ndarray) else out.get() for out in outs]
    return np.concatenate([values.reshape(-1) for values in sums])


@pytest.mark.parametrize("params", SETTINGS, ids=lambda params: ",".join(map(str, params.values())))
def test_two_devices_equal_the_host(put, params):
    expected = pulled(params, lambda values, device: values)
    with cupy_trace.recording() as events:
        found = pulled(params, put)
    assert expected.any()
    if params["type"] == "powersgd":  # its matrix products are the library's
        np.testing.assert_allclose(found, expected, atol=1e-3)
    else:
        np.testing.assert_array_equal(found.view(np.uint32), expected.view(np.uint32))
    if cupy_adapter.is_active():
        assert {event.device for event in events if isinstance(event, cupy_trace.Launch)} == {0, 1}
