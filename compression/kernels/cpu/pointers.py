"""What the compiled kernels of this folder share: how they are compiled, and what arrays they take.

Public functions pass each array through `read` or `write`: a kernel always gets read-only arrays where it reads, and
writable ones where it writes. So there is one specialisation of each, whatever array comes (views, bytes from a
socket), and nothing is ever compiled in the middle of a push.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import importlib
import logging
import os
import re
import stat
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvstore.compression.kernels.compiling import compilation_begins
from kvstore.errors import ArrayError

# numba's own type hints describe calls from Python, so everything from numba is typed Any here. numba ignores our
# hints: in compiled functions `int` is int64.
_numba: Any = importlib.import_module("numba")
ir: Any = importlib.import_module("llvmlite.ir")
carray = _numba.carray
float32 = _numba.float32
uint8 = _numba.uint8
uint32 = _numba.uint32
uint64 = _numba.uint64
types = _numba.types
intrinsic: Callable[[Callable[..., Any]], Any] = importlib.import_module("numba.extending").intrinsic
_caching: Any = importlib.import_module("numba.core.caching")
_event: Any = importlib.import_module("numba.core.event")

KERNELS = "kvstore.compression.kernels"  # the package whose functions and constants are compiled into each other
_IMPORT = re.compile(r"^from ([\w.]+) import (\([^)]*|.*)", re.MULTILINE)
AHEAD = 256  # how far loops prefetch, in elements of 4 bytes (16 to a cache line); found by measuring


def private_folder() -> Path | None:
    """A folder for temporary files that only this user can open, the same for all processes; None if there is none.

    Compiled kernels are kept there if neither the installation nor the user's home can be written. What lies there is
    run as code, so the folder has to be this user's alone.
    """
    user = os.getuid() if hasattr(os, "getuid") else 0
    folder = Path(tempfile.gettempdir()) / f"gradkv-kernels-{user}"
    try:
        folder.mkdir(mode=0o700, exist_ok=True)
        status = folder.lstat()
    except OSError:
        return None
    private = stat.S_ISDIR(status.st_mode) and status.st_uid == user and not stat.S_IMODE(status.st_mode) & 0o077
    return folder if private else None


@functools.cache
def fingerprint(module: str) -> str:
    """A hash of the source of a module and of all modules of `KERNELS` that it imports, directly or not."""
    sources: dict[str, str] = {}
    pending = [module]
    while pending:
        name = pending.pop()
        if name in sources or name not in sys.modules:
            continue
        read_source = getattr(sys.modules[name].__loader__, "get_source", lambda name: None)
        sources[name] = read_source(name) or ""
        for origin, imported in _IMPORT.findall(sources[name]):
            if origin.startswith(KERNELS):
                pending += [origin, *(f"{origin}.{word}" for word in re.findall(r"\w+", imported))]
    return hashlib.sha256(repr(sorted(sources.items())).encode()).hexdigest()[:16]


@functools.cache
def _warn_once(folder: str, reason: str) -> None:
    text = (
        "cannot use the compiled kernel cache in %s (%s), so kernels are recompiled at every start; set "
        "NUMBA_CACHE_DIR to another directory"
    )
    logging.getLogger("kvstore").warning(text, folder, reason)


class Cache(_caching.FunctionCache):  # type: ignore[misc]
    """numba's disk cache of compiled functions, with three changes.

    - File names contain the `fingerprint`. numba checks only a function's own file, though it compiles in functions
      and constants of others.
    - A cache that cannot be read or written, as on a full disk, costs a compilation and raises nothing.
    - It is read without first loading all that compiling needs, which saves two thirds of a second in each process.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        super().__init__(function)
        name = f"{self._impl.filename_base}.{fingerprint(function.__module__)}"
        self._cache_file = _caching.IndexDataCacheFile(self.cache_path, name, self._impl.locator.get_source_stamp())

    def load_overload(self, signature: Any, target: Any) -> Any:
        """Return the compiled function for these types; None if there is no file of it."""
        importlib.import_module("numba.core.runtime").rtsys.initialize(target)  # to which compiled functions refer
        load: Any = getattr(self, "_load_overload", super().load_overload)  # another release may have no such name
        try:
            return load(signature, target)
        except Exception as error:  # a damaged file can raise anything
            _warn_once(self.cache_path, getattr(error, "strerror", None) or type(error).__name__)
            return None

    def save_overload(self, signature: Any, compiled: Any) -> None:
        """Store a compiled function, if possible."""
        try:
            super().save_overload(signature, compiled)
        except Exception as error:
            _warn_once(self.cache_path, getattr(error, "strerror", None) or type(error).__name__)


class _Compilations(_event.Listener):  # type: ignore[misc]  # numba has no types
    """numba tells it of each function that it compiles, and not of those that it loads."""

    def on_start(self, event: Any) -> None:
        if str(event.data["dispatcher"].py_func.__module__).startswith(KERNELS):
            compilation_begins()

    def on_end(self, event: Any) -> None:
        pass


_event.register("numba:compile", _Compilations())


def jit(function: Callable[..., Any]) -> Any:
    """Compile on first call, without the GIL, exact arithmetic; cached on disk where that is possible."""
    compiled = _numba.njit(nogil=True, fastmath=False, error_model="numpy")(function)
    with contextlib.suppress(RuntimeError):  # nothing can be written beside this file or in the user's home
        compiled._cache = Cache(function)
        return compiled
    if (folder := private_folder()) is not None:
        before = _numba.config.CACHE_DIR
        _numba.config.CACHE_DIR = str(folder)
        try:
            with contextlib.suppress(RuntimeError):  # numba cannot write beside a package imported from a zip file
                compiled._cache = Cache(function)
        finally:
            _numba.config.CACHE_DIR = before
    return compiled


def pointer_to(item: Any) -> Any:
    """A compiled function that turns an address into a pointer to items of this numba type."""

    @intrinsic
    def pointer(typing: Any, address: Any) -> Any:
        signature = types.CPointer(item)(types.intp)

        def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
            return builder.inttoptr(arguments[0], context.get_value_type(signature.return_type))

        return signature, generate

    return pointer


bytes_at = pointer_to(types.uint8)
longs_at = pointer_to(types.uint64)


def address_of(array: NDArray[Any]) -> int:
    """Where the array's memory begins; the array must be kept while this is in use."""
    address: int = array.__array_interface__["data"][0]
    return address


def emit_prefetch(builder: Any, place: Any) -> None:
    pointer = builder.bitcast(place, ir.IntType(8).as_pointer())
    number = ir.IntType(32)
    kind = ir.FunctionType(ir.VoidType(), [pointer.type, number, number, number])
    call = builder.module.declare_intrinsic("llvm.prefetch", [pointer.type], kind)
    builder.call(call, [pointer, number(0), number(3), number(1)])


@intrinsic
def prefetch(typing: Any, array: Any, index: Any) -> Any:
    """Ask for the cache line of an array's element; one outside the array does no harm."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        start = context.make_array(signature.args[0])(context, builder, arguments[0]).data
        emit_prefetch(builder, builder.gep(start, [arguments[1]]))
        return context.get_dummy_value()

    return types.void(array, types.intp), generate


@intrinsic
def add_in_any_order(typing: Any, a: Any, b: Any) -> Any:
    """a + b as a's type, with permission to reorder a sum of such additions, so that the compiler vectorises it."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return builder.fadd(*arguments, flags=("reassoc", "nsz"))

    return a(a, a), generate


def read(array: NDArray[Any], dtype: Any, size: int) -> NDArray[Any]:
    """`array`, or an aligned contiguous copy, read-only; ArrayError unless it has `size` elements of `dtype`."""
    if array.dtype != dtype or array.shape != (size,):
        raise ArrayError(
            f"kernel input must have {size} elements of {np.dtype(dtype)}, got {array.dtype} of shape {array.shape}"
        )
    flags = array.flags
    usable = flags.c_contiguous and flags.aligned
    if not usable or flags.writeable:
        array = array.view() if usable else array.copy()
        array.setflags(write=False)
    return array


def write(array: NDArray[Any], dtype: Any, size: int) -> NDArray[Any]:
    """`array` itself; ArrayError unless a kernel can write `size` elements of `dtype` to it."""
    if array.dtype != dtype or array.shape != (size,) or not array.flags.carray:
        raise ArrayError(
            f"kernel output must be a 1-d contiguous, aligned, writable {np.dtype(dtype)} array of {size} elements, "
            f"got {array.dtype} of shape {array.shape}"
        )
    return array
