"""After a warm-up nothing is compiled in the middle of a push, whatever arrays come."""

from __future__ import annotations

import importlib
import json
import os
import subprocess
import sys

import pytest

from kvstore.compression import policy as policy_module
from kvstore.compression.policy import CompressionPolicy, warm_up

pytestmark = pytest.mark.slow

CODE = """
import json, numba, numpy as np, os, sys
from kvstore.compression.codec import Context, Payload
from kvstore.compression.concatenated import BucketEncoder, sum_payloads
from kvstore.compression.encoder import KeyEncoder
from kvstore.compression.policy import CompressionPolicy
from kvstore.compression.registry import codec_named
from kvstore.compression.policy import warm_up

def compiled():
    return {
        f"{module}.{name}": len(value.signatures)
        for module, contents in list(sys.modules.items()) if module.startswith("kvstore.compression.")
        for name, value in vars(contents).items() if hasattr(value, "signatures")
    }

def check(setting):
    policy = CompressionPolicy.parse(json.loads(setting))
    warm_up(policy)
    before = compiled()
    rng = np.random.default_rng(0)
    for n in (2, 100, 8191, 20000):
        for x in (rng.standard_normal(n), np.zeros(n), np.ones(n)):
            x = np.frombuffer(x.astype(np.float32).tobytes(), np.float32)
            encoder = KeyEncoder("w", n, x.dtype)
            for round in (1, 2):
                for chunk in encoder.encode(encoder.prepare(x, policy.default, round)):
                    ctx, codec = Context("w", n), codec_named(chunk.codec)
                    payload = Payload(b"1" + chunk.payload.data.tobytes(), chunk.payload.meta)
                    payload = Payload(memoryview(payload.data)[1:], payload.meta)
                    codec.open(payload, ctx)
                    codec.decode_add(payload, np.zeros(n, np.float32), ctx)
            bucket = BucketEncoder([encoder], policy.default)
            for flat in (x, x.copy()):
                if prepared := bucket.prepare(flat, [3]):
                    sum_payloads([bucket.encode(prepared)] * 2, [n])
    changed = {name: count for name, count in compiled().items() if count != before.get(name, 0)}
    print(json.dumps([changed, len(before) > 4]), flush=True)

numba.njit("int64(int64)")(lambda x: x)  # what takes long in each process, and has none of our kernels
for setting in sys.argv[1:]:
    if os.fork() == 0:
        check(setting)
        break
    assert os.waitstatus_to_exitcode(os.wait()[1]) == 0, setting
"""

SETTINGS = [
    '{"type": "2bit"}',
    '{"type": "fp16"}',
    '{"type": "fp8"}',
    '{"type": "int8", "rounding": "stochastic"}',
    '{"type": "1bit"}',
    '{"type": "topk", "value_dtype": "bfloat16"}',
    '{"type": "randomk", "unbiased": true}',
    '{"type": "qsgd"}',
    '{"type": "terngrad"}',
    '{"type": "natural"}',
]


def test_nothing_is_compiled_after_a_warm_up() -> None:
    """Each setting in a process of its own, whose imports are shared."""
    done = subprocess.run(
        [sys.executable, "-c", CODE, *SETTINGS], env={**os.environ, "KVSTORE_KERNELS": "auto"}, capture_output=True,
        text=True, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    found = dict(zip(SETTINGS, map(json.loads, done.stdout.splitlines()), strict=True))
    assert found == {setting: [{}, True] for setting in SETTINGS}


def test_the_user_is_told_of_compilation_but_not_of_loading(tmp_path, monkeypatch, caplog):
    pointers = pytest.importorskip("kvstore.compression.kernels.cpu.pointers")
    (tmp_path / "kernel.py").write_text("def twice(x):\n    return 2 * x\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(pointers, "fingerprint", lambda module: "0")
    monkeypatch.setattr(pointers, "KERNELS", "kernel")
    twice = importlib.import_module("kernel").twice
    monkeypatch.setattr(policy_module, "_run_once", lambda params: [pointers.jit(twice)(x) for x in (1, 1.0)])
    lines = []
    for _ in ("first run", "later run"):
        caplog.clear()
        warm_up(CompressionPolicy.parse({"type": "2bit"}), announce=True)
        lines.append(caplog.text.count("compiling compression kernels"))
    assert lines == [1, 0]
