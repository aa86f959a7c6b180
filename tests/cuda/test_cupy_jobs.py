"""Whole commands with CuPy: a job under `kvstore-server launch`, the example, and `gradkv doctor`."""

import re
import sys

import pytest

from kvstore.server import doctor
from kvstore.server.doctor import Verdict
from tests.launched import ROOT, run

pytestmark = [pytest.mark.slow, pytest.mark.gpu, pytest.mark.cupy, pytest.mark.usefixtures("cupy")]

LAUNCH = ("-m", "kvstore.server", "launch", "-n", "2", "-s", "2", "--dashboard", "off", "--", sys.executable)
PROGRAM = """
import hashlib, sys
import numpy as np
import kvstore

def put(values, device):
    if sys.argv[1] == "numpy":
        return values
    import cupy
    with cupy.cuda.Device(device):
        return cupy.asarray(values)

kv = kvstore.create('dist_sync')
kv.set_gradient_compression({'type': '2bit', 'threshold': '0.5'})
shapes = {"large": (700, 500), "bias": (77,)}
outs = {key: [put(np.zeros(shape, np.float32), device) for device in range(2)] for key, shape in shapes.items()}
kv.init({key: own[0] for key, own in outs.items()})
random, digest = np.random.default_rng(kv.rank), hashlib.sha256()
for _ in range(4):
    for key, shape in shapes.items():
        kv.push(key, [put(random.standard_normal(shape, np.float32) * 0.3, device) for device in range(2)])
    for key, own in outs.items():
        kv.pull(key, out=own)
        digest.update(b"".join(out.tobytes() for out in own))
places = {type(key.encoder.residual).__module__.partition(".")[0] for key in kv._keys.values()}
print("result", digest.hexdigest(), bool(outs["large"][0].any()), *places)
kv.close()
"""


def test_two_workers_of_two_devices_get_numpys_results():
    results = {
        library: re.findall(r"result (\w+) True (\w+)", run(*LAUNCH, "-c", PROGRAM, library, kernels="auto"))
        for library in ("numpy", "cupy")
    }
    digest = results["numpy"][0][0]
    assert results == {library: [(digest, library)] * 2 for library in results}


def test_the_example_learns():
    output = run(*LAUNCH, str(ROOT / "scripts/examples/cupy_store.py"), kernels="auto")
    errors = re.findall(r"largest error ([\d.]+), pushes 16 times smaller", output)
    assert len(errors) == 2 and float(max(errors)) < 0.05
    assert "WARNING" not in output


WRONG_KERNEL = """
import runpy
from kvstore.compression.kernels.cuda import twobit
right = twobit.quantise_all
twobit.quantise_all = lambda chunks: right([chunk._replace(least=chunk.least * 1.001) for chunk in chunks])
runpy.run_module("kvstore.server.doctor_cupy", run_name="__main__")
"""


@pytest.fixture
def without_torch(monkeypatch):
    monkeypatch.setattr(doctor, "_versions", dict)
    monkeypatch.delenv("KVSTORE_KERNELS", raising=False)


def test_the_doctor_checks_cupy_without_pytorch(without_torch):
    verdict, report = doctor.diagnose(300, print)
    assert verdict is Verdict.PASSED, report
    assert "device: equals NumPy\ndist_sync: equals NumPy\n" in report
    assert re.search(r"2-bit kernel: [\d.e+]+ GB/s of gradients; a copy on the device: [\d.e+]+ GB/s", report)


def test_the_doctor_finds_a_wrong_kernel(without_torch, monkeypatch):
    monkeypatch.setattr(doctor, "CUPY_WORKER", (sys.executable, "-c", WRONG_KERNEL))
    verdict, report = doctor.diagnose(300, print)
    assert verdict is Verdict.FAILED
    assert "device: DIFFERS from NumPy\ndist_sync: DIFFERS from NumPy\n" in report
