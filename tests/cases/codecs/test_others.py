"""A codec of another package: found by its entry point once the package is installed, by workers and servers alike."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import kvstore

pytestmark = pytest.mark.slow

CODEC = '''
from typing import Annotated
import msgspec
import numpy as np
from kvstore.compression.codec import Codec, Params, Payload
from kvstore.compression.payloads import payload_bytes, payload_number

class TenthsParams(Params, frozen=True, tag="tenths"):
    """step: values are multiples of it."""
    step: Annotated[float, msgspec.Meta(gt=0)] = 0.1

class Tenths(Codec):
    """Multiples of a step, one byte each."""
    params_type = TenthsParams
    feedback = True
    decodes_on_workers = True

    def max_bytes(self, n, dtype):
        return n

    def encode(self, x, state, ctx):
        codes = np.rint(x / np.float32(self.params.step)).clip(-127, 127).astype(np.int8)
        return Payload(codes.view(np.uint8), {"step": self.params.step}), state

    def open(self, payload, ctx):
        return payload_bytes(payload, ctx.n, ctx).view(np.int8), np.float32(payload_number(payload, "step", ctx))

    def add(self, opened, out):
        codes, step = opened
        out += codes * step
'''


def install(folder: Path) -> dict[str, str]:
    """Lay the package out as an installer does; returns the variables with which Python finds it."""
    (folder / "tenths.py").write_text(CODEC)
    info = folder / "tenths-1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: tenths\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text("[gradkv.codecs]\ntenths = tenths:Tenths\n")
    root = str(Path(kvstore.__file__).resolve().parents[1])
    return {"PYTHONPATH": os.pathsep.join([str(folder), root])}


def use() -> Any:
    with kvstore.create("dist_sync") as kv:
        kv.set_gradient_compression({"type": "tenths", "step": "0.25"})
        kv.init("w", np.zeros(1000, np.float32))
        first, second = (kv.pushpull("w", np.full(1000, 0.35 * (kv.rank + 1), np.float32)) for _ in range(2))
        return [sorted(set(first.tolist())), sorted(set(second.tolist())), int(kv.stats()["keys"]["w"]["sent_bytes"])]


def test_a_codec_of_another_package(run_job: Any, tmp_path: Path, end_of: Any) -> None:
    variables = install(tmp_path)
    # 0.35 and 0.7 become 0.25 and 0.75; with what was left, 0.45 and 0.65 become 0.5 and 0.75
    assert run_job(use, workers=2, servers=2, env=variables).ok() == [[[1.0], [1.25], 2000]] * 2
    code, text, _ = end_of("codecs", **variables)
    assert code == 0
    assert "tenths" in text
    assert "Multiples of a step" in text
