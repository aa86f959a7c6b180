"""Gives CUDA operators their values. PyTorch calls `install` when it is imported, as it does for device backends.

Each operator first runs its CUDA host code, which checks the arguments, allocates the results and launches kernels that
do nothing. Then the CPU's kernel computes on the same memory.
"""

from __future__ import annotations

import ctypes
import threading
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from scripts.tools.fake_cuda import batch_norm

WITHOUT_KERNELS = frozenset(
    [
        "empty",
        "empty_strided",
        "resize_",
        "set_",
        "record_stream",
        "is_pinned",
        "_pin_memory",
        "is_set_to",
        "_local_scalar_dense",
        "_reshape_alias",
        "_efficientzerotensor",
        "_has_compatible_shallow_copy_type",
        "_fused_sdp_choice",
        "_assert_async",
    ]
)
"""Their host code does all the work."""
CUBLAS = frozenset(["mm", "addmm", "_addmm_activation", "bmm", "baddbmm", "addbmm", "mv", "addmv", "dot", "vdot"])
"""That library has its own copy of the runtime, so their host code cannot run."""
READ_RESULTS = frozenset(
    [
        "nonzero",
        "masked_select",
        "equal",
        "bincount",
        "embedding_dense_backward",
        "_unique",
        "_unique2",
        "unique_dim",
        "unique_consecutive",
    ]
)
"""Their host code waits for a kernel's result and goes on with it, so it cannot run either."""
FLOAT32_STATISTICS = frozenset(["native_layer_norm", "native_layer_norm_backward"])
"""On CUDA they keep the statistics of 16-bit inputs in float32, a mixture that the CPU's kernels refuse."""

_NUMBER = int | float | complex
_SEQUENCE = (list, tuple)
_CPU = torch.device("cpu")
_runtime = ctypes.CDLL(None)
_thread = threading.local()
_libraries: list[Any] = []
"""PyTorch removes a library's kernels when it is freed."""


def install() -> None:
    # These would call cuDNN, or kernels that have no counterpart on the CPU.
    torch.backends.cudnn.enabled = False
    torch.backends.cuda.enable_cudnn_sdp(False)
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
    library = torch.library.Library("aten", "IMPL")
    _libraries.append(library)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # PyTorch warns of overriding a kernel
        for operator in _cuda_operators():
            library.impl(operator, _Kernel(operator), "CUDA", with_keyset=True, allow_override=True)
        library.impl("_coalesce", _coalesce, "SparseCUDA", allow_override=True)


def _coalesce(tensor: Tensor) -> Tensor:
    """Of the sparse operators only this one, and those that call dense ones, give values."""
    _runtime.fake_cuda_count(1, 1)
    parts = _host_view(tensor._indices()), _host_view(tensor._values())
    found = torch.sparse_coo_tensor(*parts, tensor.shape, check_invariants=False).coalesce()
    indices, values = _on_device(found._indices(), tensor.device), _on_device(found._values(), tensor.device)
    return torch.sparse_coo_tensor(indices, values, tensor.shape, is_coalesced=True, check_invariants=False)


def _cuda_operators() -> list[Any]:
    operators = [torch.ops.aten.copy_.default]  # it is registered for all devices at once
    for qualified in torch._C._dispatch_get_all_op_names():
        if qualified.startswith("aten::") and torch._C._dispatch_has_kernel_for_dispatch_key(qualified, "CUDA"):
            name, _, overload = qualified.removeprefix("aten::").partition(".")
            operator = getattr(getattr(torch.ops.aten, name), overload or "default")
            if name not in WITHOUT_KERNELS and not operator.is_view:
                operators.append(operator)
    return operators


class _Kernel:
    def __init__(self, operator: Any) -> None:
        self._operator = operator
        self._name: str = operator.overloadpacket.__name__
        self._host_code = torch.library.get_kernel(operator, "CUDA")
        self._is_random = torch.Tag.nondeterministic_seeded in operator.tags

    @cached_property
    def _tensor_positions(self) -> list[int]:
        arguments = enumerate(self._operator._schema.arguments)
        return [index for index, declared in arguments if isinstance(declared.type, torch.TensorType)]

    def __call__(self, keys: Any, *args: Any, **kwargs: Any) -> Any:
        if getattr(_thread, "is_in_operator", False):  # the outermost operator computes all values
            return self._host_code.call_boxed(keys, *self._boxed(args), **kwargs)
        _thread.is_in_operator = True
        try:
            if self._is_random:
                with _random_stream(_device_of(args, kwargs), kwargs.get("generator")):
                    return self._run(keys, args, kwargs)
            return self._run(keys, args, kwargs)
        finally:
            _thread.is_in_operator = False

    def _run(self, keys: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if self._name in CUBLAS or self._reads_results(args, kwargs):
            return self._run_without_host_code(args, kwargs)
        results = self._host_code.call_boxed(keys, *self._boxed(args), **kwargs)
        _write(results, self._compute(args, kwargs))
        return results

    def _run_without_host_code(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        device = _device_of(args, kwargs)
        for tensor in _tensors([*args, *kwargs.values()]):
            if tensor.device != device and (tensor.is_cuda or self._name in CUBLAS):
                raise RuntimeError(f"Expected all tensors to be on the same device, in {self._name}")
        _runtime.fake_cuda_count(1, int(self._name not in CUBLAS))
        return _map(lambda value: _on_device(value, device), self._compute(args, kwargs))

    def _reads_results(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
        if self._name == "repeat_interleave":
            return kwargs.get("output_size") is None
        if self._name in ("index", "_index_put_impl_"):  # a mask is turned into indices by `nonzero`
            return any(index is not None and index.dtype in (torch.bool, torch.uint8) for index in args[1])
        return self._name in READ_RESULTS

    def _boxed(self, args: tuple[Any, ...]) -> list[Any]:
        """A kernel in Python gets the 2 of `tensor * 2` as a number, but the host code takes only tensors."""
        boxed = list(args)
        for index in self._tensor_positions:
            if index < len(args) and isinstance(value := args[index], _NUMBER):
                number = torch.tensor(value, dtype=torch.float64 if isinstance(value, float) else None, device=_CPU)
                other = next((argument for argument in args if isinstance(argument, Tensor)), number)
                dtype = torch.result_type(other, value)
                # A tensor may widen the result where a number does not, as in `integers * 0.5`.
                boxed[index] = number if torch.result_type(other, number) == dtype else number.to(dtype)
        return boxed

    def _compute(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Run the CPU's kernel. Where it returns one of its arguments, return the device's tensor in its place."""
        originals: dict[int, Tensor] = {}

        def on_host(value: Any) -> Any:
            if type(value) is torch.device:
                return _CPU
            if type(value) is torch.Generator:
                return None  # see `_random_stream`
            if not isinstance(value, Tensor) or not value.is_cuda:
                return value
            view = _host_view(value)
            if self._name in FLOAT32_STATISTICS:
                return view.to(torch.promote_types(view.dtype, torch.float32))
            originals[id(view)] = value
            return view

        def original(value: Any) -> Any:
            tensor = originals.get(id(value))
            if tensor is None:
                return value
            if tensor.shape != value.shape:  # an empty `out`
                _write(tensor.resize_(value.shape), value)
            return tensor

        if not torch._C._should_allow_numbers_as_tensors(self._name):
            args = tuple(self._boxed(args))
        host_args = _map(on_host, args)
        host_kwargs = {name: _map(on_host, value) for name, value in kwargs.items()}
        with torch.no_grad():
            results = batch_norm.OPERATORS.get(self._name, self._operator)(*host_args, **host_kwargs)
        return _map(original, results)


def _map(function: Callable[[Any], Any], value: Any) -> Any:
    """Apply it to the leaves of nested lists and tuples. PyTorch's `tree_map` takes longer than most operators."""
    if isinstance(value, _SEQUENCE):
        return type(value)([_map(function, item) for item in value])
    return function(value)


def _tensors(value: Any) -> Iterator[Tensor]:
    if isinstance(value, _SEQUENCE):
        for item in value:
            yield from _tensors(item)
    elif isinstance(value, Tensor):
        yield value


def _device_of(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    for tensor in _tensors([*args, *kwargs.values()]):
        if tensor.is_cuda:
            return tensor.device
    return kwargs.get("device")


@contextmanager
def _random_stream(device: Any, generator: Any) -> Iterator[None]:
    """Let the device's generator decide a random operator's values, and leave the CPU's generator as it is."""
    if generator is None:
        generator = torch.cuda.default_generators[torch.cuda._get_device_index(device, optional=True)]
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(hash((generator.initial_seed(), generator.get_offset())) % 2**32)
        yield


def _host_view(tensor: Tensor) -> Tensor:
    """Return a CPU tensor on the same memory."""
    view = torch.empty(0, dtype=tensor.dtype, device=_CPU)
    if tensor.numel() == 0:
        return view.new_empty(tensor.shape)
    storage = tensor.untyped_storage()
    memory = torch._C._construct_storage_from_data_pointer(storage.data_ptr(), _CPU, storage.nbytes())
    return view.set_(memory, tensor.storage_offset(), tensor.shape, tensor.stride())


def _write(target: Any, value: Any) -> None:
    """Results that serve only backward may have other sizes on the CPU. They are left out."""
    if isinstance(target, _SEQUENCE):
        for pair in zip(target, value, strict=True):
            _write(*pair)
    are_tensors = isinstance(target, Tensor) and isinstance(value, Tensor)
    if are_tensors and target is not value and target.numel() == value.numel():
        _host_view(target).copy_(value.reshape(target.shape))


def _on_device(value: Any, device: Any) -> Any:
    if not isinstance(value, Tensor) or value.is_cuda:
        return value
    result = torch.empty(value.shape, dtype=value.dtype, device=device)
    _write(result, value)
    return result
