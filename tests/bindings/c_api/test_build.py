"""The library as C programs see it, alone and over real servers; and what is read out of its header."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from cffi import FFI

from kvstore.bindings.c_api.build import HEADER, declarations, functions
from kvstore.bindings.c_api.calls import CALLS
from kvstore.bindings.c_api.ndarray import CODES

pytestmark = pytest.mark.slow


def test_every_function_of_the_header_is_there_and_no_other() -> None:
    assert set(functions(HEADER.read_text())) == set(CALLS)


def test_numbers_of_types_are_those_of_the_header() -> None:
    ffi = FFI()
    ffi.cdef(declarations(HEADER.read_text()))
    assert ffi.typeof("enum MXDType").relements == {f"MX_{name.upper()}": code for name, code in CODES.items()}


@pytest.mark.gate
def test_a_c_program_trains_a_linear_model_over_servers_with_compression(library: Any) -> None:
    # The same program on MXNet 1.9.1 prints the same: see scripts/peers/launch_mxnet.
    found = re.findall(r"worker (\d of 2: .*)", library.run("linear_model.c", launched=True))
    weights = "2.000 -2.996 0.495 -0.007 1.244, off by at most 0.0069"
    assert sorted(found) == [f"0 of 2: {weights}", f"1 of 2: {weights}"]


def test_mistakes_are_errors_with_a_text_for_each_thread(library: Any) -> None:
    assert library.run("mistakes.c") == ""


def test_a_store_that_was_not_freed_leaves_the_job_at_exit(library: Any) -> None:
    output = library.run("leaves.c", launched=True)
    assert "sum 2\n" in output
    assert "worker 1 left after round 1 of key 7" in output


def test_a_python_process_may_load_it_too(library: Any) -> None:
    code = "store = ctypes.c_void_p(); print(lib.MXKVStoreCreate(b'local', ctypes.byref(store)), store.value > 0)"
    assert library.load_in_python(code) == "0 True\n"


def test_a_missing_compiler_is_told(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "kvstore.bindings.c_api.build", str(tmp_path)]
    done = subprocess.run(command, env={**os.environ, "CC": "no-such-cc"}, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "libkvstore needs a C compiler ($CC)" in done.stderr
    assert "Traceback" not in done.stderr


def test_the_header_is_clean_cpp(library: Any) -> None:
    library.check_as_cpp()


def test_calls_fail_where_the_package_cannot_be_imported(library: Any, tmp_path: Path) -> None:
    (tmp_path / "kvstore.py").write_text("raise ImportError('on purpose')")
    output = library.run("status.c", PYTHONPATH=str(tmp_path))
    assert output.startswith("-1: the package kvstore cannot be used in ")
    assert "on purpose" in output
