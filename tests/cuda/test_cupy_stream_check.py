"""The fake runtime's check of streams finds each kind of unordered copy, if gradkv makes it."""

import os
import subprocess
import sys
from importlib.machinery import ModuleSpec

import numpy as np
import pytest

from scripts.tools.fake_cuda.cupy_adapter.stream_check import FAULTS_FILE, WrongStreamError
from scripts.tools.fake_cuda.cupy_plugin import take_faults

pytestmark = [pytest.mark.gpu, pytest.mark.cupy]

DOWNLOAD = "an array of device 1 is downloaded on the stream of device 0"
OTHER_STREAM = "is not on the current stream of a device that has the memory"
UNORDERED = "does not wait for the current stream of the other device"
STALE_EVENT = """
with array.device:
    event = cupy.cuda.get_current_stream().record()
    array.fill(0)
cupy.cuda.get_current_stream().wait_event(event)
array.copy()
"""


@pytest.fixture
def run_in(fake_cupy, put):
    """run_in(module, code) runs code as a part of that module. Device 0 is current, and `array` is on device 1."""

    def run_in(module, code):
        array = put(np.ones(1, np.float32), 1)
        exec(code, {"__spec__": ModuleSpec(module, None), "cupy": fake_cupy, "array": array})

    return run_in


@pytest.mark.parametrize(
    ("code", "fault"),
    [
        ("array.get()", DOWNLOAD),
        ("cupy.asnumpy(array)", DOWNLOAD),
        ("float(array[0])", DOWNLOAD),
        ("array.tobytes()", DOWNLOAD),
        ("array.data.memset_async(0, 4)", OTHER_STREAM),
        ("with array.device: array.get(cupy.cuda.Stream())", OTHER_STREAM),
        ("cupy.asarray(array)", UNORDERED),
        (STALE_EVENT, UNORDERED),
    ],
)
def test_a_wrong_copy_is_found_only_in_gradkv(run_in, code, fault):
    run_in("script", code)
    assert take_faults() == []

    run_in("kvstore.example", code)
    (found,) = take_faults()
    assert found.startswith("kvstore.example, line ")
    assert found.endswith(fault)


def test_outside_of_pytest_a_fault_raises(run_in, monkeypatch):
    with monkeypatch.context() as patch, pytest.raises(WrongStreamError, match=DOWNLOAD):
        patch.delenv(FAULTS_FILE)
        run_in("kvstore.example", "array.get()")


def test_a_fault_fails_a_test_that_does_not_ask_for_the_check(fake_cupy, tmp_path):
    test = f"import os\ndef test(): open(os.environ[{FAULTS_FILE!r}], 'a').write('a wrong copy')"
    (tmp_path / "test_unaware.py").write_text(test)
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    result = subprocess.run(
        [sys.executable, "-m", "pytest"], cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=120
    )
    assert result.returncode == 1
    assert "wrong CUDA stream:\na wrong copy" in result.stdout
