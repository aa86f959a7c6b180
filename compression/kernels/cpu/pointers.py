"""Shared support for the numba kernels: compilation, the disk cache, raw pointers and validation of arrays.

Public functions pass each array through `read` or `write`: a kernel always gets read-only arrays where it reads, and
writable ones where it writes. So each kernel has one specialisation for all inputs (views, bytes from a socket), and
nothing is ever compiled in the middle of a push.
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

KERNELS = "kvstore.compression.kernels"
"""The package whose functions and constants numba compiles into each other."""
_IMPORT = re.compile(r"^from ([\w.]+) import (\([^)]*|.*)", re.MULTILINE)
"""Matches a `from module import names` statement, with the module and the names as groups."""
AHEAD = 256
"""How far loops prefetch, in elements of 4 bytes (16 to a cache line). It was found by measuring."""


def private_folder() -> Path | None:
    """Create and return a temporary folder that only this user can open, or None if that is not possible.

    All processes of the user get the same folder. Compiled kernels are cached there if neither the installation nor the
    user's home is writable. Its contents are run as code, so its owner and permissions are checked.
    """
    user = os.getuid() if hasattr(os, "getuid") else 0
    folder = Path(tempfile.gettempdir()) / f"gradkv-kernels-{user}"
    try:
        folder.mkdir(mode=0o700, exist_ok=True)
        status = folder.lstat()
    except OSError:
        return None

    # The mode bits 0o077 would give access to the group or to other users.
    is_private = stat.S_ISDIR(status.st_mode) and status.st_uid == user and not stat.S_IMODE(status.st_mode) & 0o077
    return folder if is_private else None


@functools.cache
def fingerprint(module: str) -> str:
    """Return a hash of the source of a module and of all modules of `KERNELS` that it imports, directly or not.

    The result is 16 hex digits of a SHA-256, and is cached. Only `from ... import` statements are followed, and only to
    modules that are already loaded.
    """
    sources: dict[str, str] = {}
    pending = [module]
    while pending:
        name = pending.pop()
        if name in sources or name not in sys.modules:
            continue
        read_source = getattr(sys.modules[name].__loader__, "get_source", lambda name: None)
        sources[name] = read_source(name) or ""

        # An imported name may itself be a submodule. Names that are not modules are skipped above.
        for origin, imported in _IMPORT.findall(sources[name]):
            if origin.startswith(KERNELS):
                pending += [origin, *(f"{origin}.{word}" for word in re.findall(r"\w+", imported))]
    return hashlib.sha256(repr(sorted(sources.items())).encode()).hexdigest()[:16]


@functools.cache
def _warn_once(folder: str, reason: str) -> None:
    """Log a warning that the kernel cache in `folder` is unusable, once for each folder and reason."""
    text = (
        "cannot use the compiled kernel cache in %s (%s), so kernels are recompiled at every start; set "
        "NUMBA_CACHE_DIR to another directory"
    )
    logging.getLogger("kvstore").warning(text, folder, reason)


class Cache(_caching.FunctionCache):  # type: ignore[misc]
    """numba's disk cache of one compiled function, with three changes.

    - File names contain the `fingerprint`. numba checks only a function's own file, though it inlines functions and
      constants of other files.
    - A cache that cannot be read or written, as on a full disk, costs a compilation and raises nothing.
    - It is read without first loading the compiler, which saves two thirds of a second in each process.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        """Set up numba's cache for `function`, with file names that contain its module's `fingerprint`."""
        super().__init__(function)
        name = f"{self._impl.filename_base}.{fingerprint(function.__module__)}"
        self._cache_file = _caching.IndexDataCacheFile(self.cache_path, name, self._impl.locator.get_source_stamp())

    def load_overload(self, signature: Any, target: Any) -> Any:
        """Return the cached compiled function for this signature, or None. An unreadable file logs a warning."""
        # Compiled functions refer to numba's runtime, so it must be initialized first.
        importlib.import_module("numba.core.runtime").rtsys.initialize(target)
        load: Any = getattr(self, "_load_overload", super().load_overload)  # Other numba releases may lack this name.
        try:
            return load(signature, target)
        except Exception as error:  # A damaged file can raise anything.
            _warn_once(self.cache_path, getattr(error, "strerror", None) or type(error).__name__)
            return None

    def save_overload(self, signature: Any, compiled: Any) -> None:
        """Store a compiled function on disk. A failure only logs a warning."""
        try:
            super().save_overload(signature, compiled)
        except Exception as error:
            _warn_once(self.cache_path, getattr(error, "strerror", None) or type(error).__name__)


class _CompilationListener(_event.Listener):  # type: ignore[misc]  # numba has no types
    """A numba event listener that calls `compilation_begins` whenever one of this package's kernels is compiled.

    numba does not notify it of functions that it loads from the cache.
    """

    def on_start(self, event: Any) -> None:
        """Call `compilation_begins` if the function that is being compiled belongs to `KERNELS`."""
        if str(event.data["dispatcher"].py_func.__module__).startswith(KERNELS):
            compilation_begins()

    def on_end(self, event: Any) -> None:
        """Do nothing. numba's listeners must have this method."""


_event.register("numba:compile", _CompilationListener())


def jit(function: Callable[..., Any]) -> Any:
    """Wrap a function so that numba compiles it on its first call, without the GIL and without fast math.

    The result is cached on disk if possible: in numba's usual places, or else in `private_folder`.
    """
    compiled = _numba.njit(nogil=True, fastmath=False, error_model="numpy")(function)

    # This fails if neither the folder of the source nor the user's home is writable.
    with contextlib.suppress(RuntimeError):
        compiled._cache = Cache(function)
        return compiled

    # Fall back to the private folder. numba's setting is changed only while this cache chooses its location.
    if (folder := private_folder()) is not None:
        previous_dir = _numba.config.CACHE_DIR
        _numba.config.CACHE_DIR = str(folder)
        try:
            with contextlib.suppress(RuntimeError):  # As for a package in a zip file.
                compiled._cache = Cache(function)
        finally:
            _numba.config.CACHE_DIR = previous_dir
    return compiled


def pointer_to(item: Any) -> Any:
    """Return a numba intrinsic that casts an integer address to a pointer to items of the numba type `item`."""

    @intrinsic
    def pointer(typing: Any, address: Any) -> Any:
        """Return the signature and the code generator of the cast from an address to a pointer."""
        signature = types.CPointer(item)(types.intp)

        def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
            """Emit the LLVM cast from the integer address to the pointer type."""
            return builder.inttoptr(arguments[0], context.get_value_type(signature.return_type))

        return signature, generate

    return pointer


bytes_at = pointer_to(types.uint8)
longs_at = pointer_to(types.uint64)


def address_of(array: NDArray[Any]) -> int:
    """Return the address of an array's first element. The array must stay alive while the address is in use."""
    address: int = array.__array_interface__["data"][0]
    return address


def emit_prefetch(builder: Any, place: Any) -> None:
    """Emit an LLVM instruction that prefetches the data at the pointer `place` into all cache levels, for reading."""
    pointer = builder.bitcast(place, ir.IntType(8).as_pointer())
    int32 = ir.IntType(32)
    function_type = ir.FunctionType(ir.VoidType(), [pointer.type, int32, int32, int32])
    declared = builder.module.declare_intrinsic("llvm.prefetch", [pointer.type], function_type)

    # The arguments mean: for reading (0), into all cache levels (3), as data (1).
    builder.call(declared, [pointer, int32(0), int32(3), int32(1)])


@intrinsic
def prefetch(typing: Any, array: Any, index: Any) -> Any:
    """Prefetch the cache line of `array[index]`, in compiled code. An index outside the array does no harm."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        """Emit a prefetch of the element's address, without a bounds check."""
        start = context.make_array(signature.args[0])(context, builder, arguments[0]).data
        emit_prefetch(builder, builder.gep(start, [arguments[1]]))
        return context.get_dummy_value()

    return types.void(array, types.intp), generate


@intrinsic
def add_in_any_order(typing: Any, a: Any, b: Any) -> Any:
    """Return `a + b` in the type of `a`. The compiler may reorder, and so vectorise, a sum of such additions."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        """Emit a floating-point addition that may be reassociated, and may ignore the sign of zero."""
        return builder.fadd(*arguments, flags=("reassoc", "nsz"))

    return a(a, a), generate


def read(array: NDArray[Any], dtype: Any, size: int) -> NDArray[Any]:
    """Return a kernel's input as a read-only, aligned, contiguous array, copying it only if its layout requires that.

    Raises ArrayError unless it is 1-d with `size` elements of `dtype`.
    """
    if array.dtype != dtype or array.shape != (size,):
        raise ArrayError(
            f"kernel input must have {size} elements of {np.dtype(dtype)}, got {array.dtype} of shape {array.shape}"
        )

    # The flag is cleared on a view or a copy, so the caller's array stays writable.
    flags = array.flags
    usable = flags.c_contiguous and flags.aligned
    if not usable or flags.writeable:
        array = array.view() if usable else array.copy()
        array.setflags(write=False)
    return array


def write(array: NDArray[Any], dtype: Any, size: int) -> NDArray[Any]:
    """Check that a kernel can write to `array`, and return it.

    Raises ArrayError unless it is 1-d, contiguous, aligned and writable, with `size` elements of `dtype`.
    """
    if array.dtype != dtype or array.shape != (size,) or not array.flags.carray:
        raise ArrayError(
            f"kernel output must be a 1-d contiguous, aligned, writable {np.dtype(dtype)} array of {size} elements, "
            f"got {array.dtype} of shape {array.shape}"
        )
    return array
