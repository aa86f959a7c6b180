"""A stand-in for CuPy with several devices and no peer access, for machines without a GPU.

Arrays are NumPy's in a wrapper that knows its device. As in CuPy, each thread has a current device, new arrays are made
there, NumPy cannot read an array implicitly, and computing with an array of another device raises ValueError. So does a
kernel, which on a GPU would read an illegal address. Kernels are the CUDA text, compiled for the CPU.
"""

import sys
import threading
from contextlib import contextmanager
from functools import partial
from types import ModuleType, SimpleNamespace

import numpy as np

from kvstore.compression.kernels import choose

_KERNELS = "kvstore.compression.kernels.cuda."
_VIEWS = {"reshape", "view", "ravel", "transpose"}
_state = threading.local()
threads = set()
"""The names of the threads that have chosen a device or computed on one."""


def _stack():
    threads.add(threading.current_thread().name)
    return vars(_state).setdefault("stack", [0])


class Device:
    compute_capability = "90"

    def __init__(self, number=None):
        self.id = _stack()[-1] if number is None else number

    def __enter__(self):
        _stack().append(self.id)
        return self

    def __exit__(self, *_):
        _stack().pop()


def _mapped(function, value):
    if isinstance(value, list | tuple):
        return (list if isinstance(value, list) else tuple)(_mapped(function, part) for part in value)
    return {name: _mapped(function, part) for name, part in value.items()} if type(value) is dict else function(value)


def _unwrapped(value):
    if isinstance(value, np.ndarray) and value.ndim:
        raise TypeError("Unsupported type <class 'numpy.ndarray'>")
    if not isinstance(value, ndarray):
        return value
    if value.device.id != _stack()[-1]:
        raise ValueError(f"the array is on device {value.device.id}, but the current device is {_stack()[-1]}")
    return value.memory


def _wrapped(value):
    return ndarray(np.asarray(value), Device()) if isinstance(value, np.ndarray | np.generic) else value


def _compute(function, *args, **kwargs):
    with np.errstate(all="ignore"):
        return _mapped(_wrapped, function(*_mapped(_unwrapped, args), **_mapped(_unwrapped, kwargs)))


class ndarray(np.lib.mixins.NDArrayOperatorsMixin):
    __module__ = "cupy"

    def __init__(self, memory, device):
        self.memory, self.device = memory, device

    def __getattr__(self, name):
        if name in ("shape", "dtype", "size", "ndim", "nbytes", "itemsize", "strides"):
            return getattr(self.memory, name)
        if name.startswith("_") or not callable(getattr(np.ndarray, name, None)):
            raise AttributeError(name)
        return partial(self._method, name)

    def _method(self, name, *args, **kwargs):
        if name in _VIEWS or (name == "astype" and kwargs.get("copy") is False):
            result = getattr(self.memory, name)(*args, **kwargs)
            if np.may_share_memory(result, self.memory) or not self.size:
                return ndarray(result, self.device)
        return _compute(getattr(np.ndarray, name), self, *args, **kwargs)

    T = property(lambda self: self.transpose())
    data = property(lambda self: SimpleNamespace(ptr=self.memory.ctypes.data))
    flags = property(lambda self: SimpleNamespace(c_contiguous=self.memory.flags.c_contiguous))

    def get(self):
        return self.memory.copy()

    def copy(self):
        return array(self)

    def __array__(self, *_, **__):
        raise TypeError("Implicit conversion to a NumPy array is not allowed")

    def __array_ufunc__(self, ufunc, method, *args, **kwargs):
        return _compute(getattr(ufunc, method), *args, **kwargs)

    def __array_function__(self, function, types, args, kwargs):
        if function in (np.asarray, np.array):
            return (asarray if function is np.asarray else array)(*args, **kwargs)
        if function in (np.empty_like, np.zeros_like, np.ones_like, np.full_like):
            return _wrapped(function(args[0].memory, *args[1:], **kwargs))
        return _compute(function, *args, **kwargs)

    def __getitem__(self, index):
        parts = index if isinstance(index, tuple) else (index,)
        if all(isinstance(part, int | np.integer | slice) or part is None or part is ... for part in parts):
            return ndarray(np.asarray(self.memory[index]), self.device)
        return _compute(np.ndarray.__getitem__, self, _uploaded(index))

    def __setitem__(self, index, value):
        _compute(np.ndarray.__setitem__, self, _uploaded(index), value)

    def __len__(self):
        return len(self.memory)

    def __bool__(self):
        return bool(self.memory)

    def __int__(self):
        return int(self.memory)

    def __float__(self):
        return float(self.memory)


def _uploaded(index):
    return _mapped(lambda part: array(part) if isinstance(part, np.ndarray) else part, index)


def array(value, dtype=None):
    """Copy from the host or from any device to the current one."""
    return ndarray(np.array(value.memory if isinstance(value, ndarray) else value, dtype), Device())


def asarray(value, dtype=None):
    here = isinstance(value, ndarray) and value.device.id == _stack()[-1]
    return value if here and dtype in (None, value.dtype) else array(value, dtype)


@contextmanager
def installed(files_on_host):
    """Let `import cupy` find the stand-in, and yield it. `files_on_host`: the fixture `cuda_files_on_host`."""

    def kernel(name, blocks, block, arguments):
        files_on_host.launch(name, blocks[0] * block[0], *_mapped(_unwrapped, arguments))

    loaded = SimpleNamespace(load=lambda binary: None, get_function=lambda name: partial(kernel, name))
    cupy, cuda = ModuleType("cupy"), ModuleType("cupy.cuda")
    vars(cupy).update(ndarray=ndarray, array=array, asarray=asarray, asnumpy=ndarray.get, cuda=cuda)
    vars(cupy).update(concatenate=np.concatenate, stack=np.stack, float32=np.float32)
    cuda.Device, cuda.function = Device, SimpleNamespace(Module=lambda: loaded)
    cuda.runtime = SimpleNamespace(is_hip=False, deviceSynchronize=lambda: None)
    cuda.nvrtc = SimpleNamespace(
        **dict.fromkeys(("createProgram", "compileProgram", "getCUBIN", "getPTX", "destroyProgram"), lambda *_: b""),
        getSupportedArchs=lambda: (80, 90),
    )
    before = _take_modules()
    sys.modules.update({"cupy": cupy, "cupy.cuda": cuda})
    threads.clear()
    try:
        yield cupy
    finally:
        _take_modules()
        sys.modules.update(before)


def _take_modules():
    """Remove CuPy and the modules that are bound to it, and return them."""
    choose.load.cache_clear()
    package = vars(sys.modules.get(_KERNELS[:-1], ModuleType("none")))
    names = [name for name in sys.modules if name in ("cupy", "cupy.cuda") or name.startswith(_KERNELS)]
    for name in names:
        package.pop(name.removeprefix(_KERNELS), None)
    return {name: sys.modules.pop(name) for name in names}
