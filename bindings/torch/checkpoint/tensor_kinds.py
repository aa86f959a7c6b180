"""Takes sparse, quantized, nested and meta tensors apart into dense tensors and plain values, and rebuilds them."""

from __future__ import annotations

from typing import Any

import torch
from kvstore.bindings.torch.internals import quantized_from
from kvstore.torch_internals import indices_and_values

_BY_ROW = (torch.sparse_csr, torch.sparse_bsr)
_BY_COLUMN = (torch.sparse_csc, torch.sparse_bsc)


def take_apart(tensor: torch.Tensor) -> list[Any] | None:
    """Return `[kind, *parts]` for a nested, meta, sparse or quantized tensor, or None for any other tensor.

    `kind` is a string such as "coo", and the parts are the dense tensors and plain values that `rebuild` needs. Of the
    quantized dtypes, only qint8, quint8 and qint32 are supported, and the others give None.
    """
    if tensor.is_nested:
        return ["nested", list(tensor.unbind())]

    shape = list(tensor.shape)
    if tensor.is_meta:
        return ["meta", shape, tensor.dtype]

    if tensor.is_sparse:
        return ["coo", *indices_and_values(tensor), shape, tensor.is_coalesced()]
    if tensor.layout in _BY_ROW:
        return ["compressed", tensor.crow_indices(), tensor.col_indices(), tensor.values(), shape, tensor.layout]
    if tensor.layout in _BY_COLUMN:
        return ["compressed", tensor.ccol_indices(), tensor.row_indices(), tensor.values(), shape, tensor.layout]

    if not tensor.is_quantized or tensor.dtype not in (torch.qint8, torch.quint8, torch.qint32):
        return None
    if tensor.qscheme() == torch.per_tensor_affine:
        return ["quantized", tensor.int_repr(), tensor.q_scale(), tensor.q_zero_point()]
    scales = tensor.q_per_channel_scales()
    zero_points = tensor.q_per_channel_zero_points()
    return ["quantized per channel", tensor.int_repr(), scales, zero_points, tensor.q_per_channel_axis()]


def rebuild(kind: str, *parts: Any) -> torch.Tensor:
    """Rebuild a tensor from the kind and parts that `take_apart` returned.

    Sparse indices are validated, since they come from a file. Invalid input raises ValueError or RuntimeError.
    """
    match kind, parts:
        case "nested", [tensors]:
            return torch.nested.nested_tensor(tensors)
        case "meta", [shape, dtype]:
            return torch.empty(shape, dtype=dtype, device="meta")
        case "coo", [*arguments, coalesced]:
            return torch.sparse_coo_tensor(*arguments, is_coalesced=coalesced, check_invariants=True)
        case "compressed", [*arguments, layout]:
            return torch.sparse_compressed_tensor(*arguments, layout=layout, check_invariants=True)
        case "quantized" | "quantized per channel", _:
            return quantized_from(*parts)
    raise ValueError(f"unknown kind of tensor {kind!r}")
