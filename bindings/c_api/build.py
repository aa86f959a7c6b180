"""Builds libkvstore, the library behind `kvstore.h`: `python -m kvstore.bindings.c_api.build FOLDER`.

cffi writes the C code of a library that starts Python in the calling process and hands its calls to `calls`. The
library is tied to the Python environment in which it was built, and finds its packages there even if that environment
is not active.
"""

from __future__ import annotations

import json
import re
import shutil
import sys
import sysconfig
from pathlib import Path

try:
    from cffi import FFI, VerificationError
except ModuleNotFoundError as missing:
    raise ImportError("the C API requires cffi: pip install cffi setuptools", name="cffi") from missing

HEADER = Path(__file__).with_name("kvstore.h")

SOURCE = r"""
#include <stdlib.h>
#include "kvstore.h"

static void free_stores(void);
/* In a process that is a Python program itself, Python has ended before exit handlers run, and closed the stores. */
static void exiting(void) { if (Py_IsInitialized()) free_stores(); }
static int free_stores_at_exit(void) { return atexit(exiting); }

/* cffi's Py_InitializeEx: run the Python of the environment that the library was built in, wherever the program is. */
void kvstore_start_python(int signals) {
  PyConfig config;
  PyStatus status;
  PyConfig_InitPythonConfig(&config);
  config.parse_argv = 0;
  config.install_signal_handlers = signals;
  status = PyConfig_SetBytesString(&config, &config.program_name, PROGRAM);
  if (!PyStatus_Exception(status)) status = Py_InitializeFromConfig(&config);
  PyConfig_Clear(&config);
  if (PyStatus_Exception(status)) Py_ExitStatusException(status);
}
"""
"""The library's own C code, which starts the right Python and frees the stores at exit."""

START = """
import sys
from _kvstore_c import ffi, lib
try:
    from kvstore.bindings.c_api.calls import connect
    connect(ffi, lib)
except Exception as error:
    text = ffi.new("char[]", f"the package kvstore cannot be used in {{sys.prefix}}: {{error!r}}".encode())
    for name in {functions!r}:
        ffi.def_extern(name=name)(lambda *args: -1)
    ffi.def_extern(name="MXGetLastError")(lambda: text)
"""
"""The code that Python runs first. It must not raise: cffi would then make all calls return 0, which means success."""


def declarations(header: str) -> str:
    """Return the text of a header without its preprocessor directives, which cffi cannot parse.

    Blocks under `#ifdef __cplusplus` are dropped with their contents.
    """
    # Drop the C++ blocks with their contents, and then the remaining directives.
    plain = re.sub(r"^#ifdef __cplusplus$.*?^#endif$", "", header, flags=re.MULTILINE | re.DOTALL)
    return re.sub(r"^#.*$", "", plain, flags=re.MULTILINE)


def functions(header: str) -> list[str]:
    """Return the names of the functions that a header declares: those that begin with MX, outside comments."""
    without_comments = re.sub(r"/\*.*?\*/", "", header, flags=re.DOTALL)
    return re.findall(r"\b(MX\w+)\(", without_comments)


def build(folder: Path) -> Path:
    """Compile the library into `folder`, and put the header beside it.

    The compiler is $CC, or else the one that Python was built with.

    Returns:
        The library's path.

    Raises:
        cffi.VerificationError: The compiler is missing, or does not find Python's headers or library.
    """
    folder.mkdir(parents=True, exist_ok=True)
    shutil.copy(HEADER, folder)
    header = HEADER.read_text()

    # The library exports the header's functions, which Python implements.
    builder = FFI()
    builder.embedding_api(declarations(header))
    builder.cdef('int free_stores_at_exit(void); extern "Python" void free_stores(void);')

    # Link against this Python's library, and have cffi start Python through the function in `SOURCE`.
    library_dirs = [str(sysconfig.get_config_var("LIBDIR"))]
    builder.set_source(
        "_kvstore_c",
        SOURCE,
        include_dirs=[str(folder)],
        library_dirs=library_dirs,
        runtime_library_dirs=library_dirs,
        define_macros=[("Py_InitializeEx", "kvstore_start_python"), ("PROGRAM", json.dumps(sys.executable))],
    )
    builder.embedding_init_code(START.format(functions=functions(header)))

    return Path(builder.compile(tmpdir=str(folder), target="libkvstore.*"))


def main() -> None:
    """Build the library into the folder on the command line, or `build/c_api`, and print how to use it."""
    try:
        library = build(Path(sys.argv[1] if len(sys.argv) > 1 else "build/c_api").resolve())
    except VerificationError as error:
        sys.exit(f"{error}\nlibkvstore needs a C compiler ($CC), and Python's headers and shared library")

    folder = library.parent
    sys.stdout.write(
        f"{library}\n\n"
        f"  cc program.c -I{folder} -L{folder} -lkvstore -lm -Wl,-rpath,{folder} -o program\n"
        f"  {Path(sys.executable).parent}/gradkv launch -n 2 -s 2 -- ./program\n"
    )


if __name__ == "__main__":
    main()
