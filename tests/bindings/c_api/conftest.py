"""The C library, built once, and C programs compiled with it. Skipped by name where there is no compiler."""

from __future__ import annotations

import importlib.util
import os
import shutil
import subprocess
import sys
import sysconfig
from dataclasses import dataclass
from pathlib import Path

import pytest

SOURCES = Path(__file__).parent
WARNINGS = ("-Wall", "-Wextra", "-pedantic", "-Werror")
LAUNCH = (sys.executable, "-m", "kvstore.server", "launch", "-n", "2", "-s", "2", "--")


def find_compiler(variable: str, names: tuple[str, ...], language: str) -> list[str]:
    """That of `variable`, else one of `names`, else ziglang's for `language`. In CI there has to be one."""
    for name in (os.environ.get(variable, ""), *names):
        if name and (path := shutil.which(name)):
            return [path]
    if importlib.util.find_spec("ziglang") is None:
        text = f"no compiler: install {names[0]} or the Python package ziglang"
        pytest.fail(text) if os.environ.get("CI") else pytest.skip(text)
    return [sys.executable, "-m", "ziglang", language]


def output_of(*command: str, **env: str) -> str:
    """Output and errors of a command that has to end well."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("DMLC_", "KVSTORE_"))}
    done = subprocess.run(
        command, env={**inherited, **env}, timeout=100, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        check=False,
    )  # fmt: skip
    assert done.returncode == 0, f"{command} ended with {done.returncode}\n{done.stdout}"
    return done.stdout


@dataclass(frozen=True)
class Library:
    """`folder` holds libkvstore and its header. `flags`: those of the command that the build has printed."""

    folder: Path
    flags: list[str]

    def check_as_cpp(self) -> None:
        """The header has no warnings in C++."""
        compiler = find_compiler("CXX", ("g++", "clang++", "c++"), "c++")
        program = self.folder / "program.cpp"
        program.write_text('#include "kvstore.h"\nint main() { return MXKVStoreBarrier(nullptr); }\n')
        output_of(*compiler, "-std=c++11", *WARNINGS, "-fsyntax-only", str(program))

    def load_in_python(self, code: str) -> str:
        """Run code in which `lib` is the library, as ctypes loads it; returns its output."""
        load = f"import ctypes; lib = ctypes.CDLL({str(self.folder / 'libkvstore.so')!r})"
        return output_of(sys.executable, "-c", f"{load}; {code}")

    def run(self, source: str, *, launched: bool = False, **env: str) -> str:
        """Compile a program of this folder and run it, alone or as the workers of a job; returns its output."""
        program = str(self.folder / Path(source).stem)
        compiler = find_compiler("CC", ("gcc", "clang", "cc"), "cc")
        output_of(*compiler, "-std=c99", *WARNINGS, str(SOURCES / source), *self.flags, "-pthread", "-o", program)
        return output_of(*(LAUNCH if launched else ()), program, KVSTORE_KERNELS="numpy", KVSTORE_TIMEOUT="40", **env)


@pytest.fixture(scope="session")
def library(tmp_path_factory: pytest.TempPathFactory) -> Library:
    """libkvstore, built for this interpreter."""
    compiler = find_compiler("CC", ("gcc", "clang", "cc"), "cc")
    # conda's Python is linked statically, but comes with the shared library too.
    shared_library = Path(sysconfig.get_config_var("LIBDIR"), f"libpython{sysconfig.get_config_var('LDVERSION')}.so")
    if not Path(sysconfig.get_path("include"), "Python.h").exists() or not shared_library.exists():
        pytest.skip("this Python comes without headers or without a shared library")
    folder = tmp_path_factory.mktemp("c_api")
    printed = output_of(sys.executable, "-m", "kvstore.bindings.c_api.build", str(folder), CC=" ".join(compiler))
    return Library(folder, printed.partition("  cc program.c ")[2].partition(" -o program")[0].split())
