"""Gives CUDA operators their values. PyTorch calls `install` when it is imported, as it does for device backends.

Each operator first runs its CUDA host code, which checks the arguments, allocates the results and launches kernels that
do nothing. Then the CPU's kernel computes on the same memory. operators.cpp does both.
"""

from __future__ import annotations

import ctypes
import warnings
from importlib.metadata import distribution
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
CUBLAS = frozenset(
    [
        "mm",
        "addmm",
        "_addmm_activation",
        "bmm",
        "baddbmm",
        "addbmm",
        "mv",
        "addmv",
        "dot",
        "vdot",
        "linalg_cholesky_ex",
        "linalg_inv_ex",
    ]
)
"""That library, like cuSOLVER, has its own copy of the runtime, so their host code cannot run."""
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
READ_MASKS = frozenset(["index", "_index_put_impl_"])
"""The same, if an index is a mask: that is turned into indices by `nonzero`."""
READ_SIZE = frozenset(["repeat_interleave"])
"""The same, unless `output_size` is given."""
FLOAT32_STATISTICS = frozenset(["native_layer_norm", "native_layer_norm_backward"])
"""On CUDA they keep the statistics of 16-bit inputs in float32, a mixture that the CPU's kernels refuse."""
KINDS = (CUBLAS, READ_RESULTS, READ_MASKS, READ_SIZE, FLOAT32_STATISTICS)
"""In the order of `Kind` in operators.cpp, from 1 on. All other operators are of kind 0."""

_CPU = torch.device("cpu")
_runtime = ctypes.CDLL(None)
_libraries: list[Any] = []
"""PyTorch removes a library's kernels when it is freed."""


def install() -> None:
    # These would call cuDNN, or kernels that have no counterpart on the CPU.
    torch.backends.cudnn.enabled = False
    torch.backends.cuda.enable_cudnn_sdp(False)
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
    _override_cuda_operators()
    library = torch.library.Library("aten", "IMPL")
    _libraries.append(library)
    for name, kernel in batch_norm.OPERATORS.items():
        library.impl(name, kernel, "CPU")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # PyTorch warns of overriding a kernel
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


def _override_cuda_operators() -> None:
    compiled = ctypes.CDLL(str(distribution("fake_cuda").locate_file("liboperators.so")))
    kinds = {name: kind for kind, names in enumerate(KINDS, 1) for name in names}
    for operator in _cuda_operators():
        schema, kind = operator._schema, kinds.get(operator.overloadpacket.__name__, 0)
        compiled.fake_cuda_override(schema.name.encode(), schema.overload_name.encode(), kind)


def _host_view(tensor: Tensor) -> Tensor:
    """Return a CPU tensor on the same memory."""
    view = torch.empty(0, dtype=tensor.dtype, device=_CPU)
    if tensor.numel() == 0:
        return view.new_empty(tensor.shape)
    storage = tensor.untyped_storage()
    memory = torch._C._construct_storage_from_data_pointer(storage.data_ptr(), _CPU, storage.nbytes())
    return view.set_(memory, tensor.storage_offset(), tensor.shape, tensor.stride())


def _on_device(value: Tensor, device: torch.device) -> Tensor:
    result = torch.empty(value.shape, dtype=value.dtype, device=device)
    _host_view(result).copy_(value)
    return result
