"""Decorrelates chunks on their PyTorch device, as `Balanced` does on the host. Equal blocks are processed together."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

import torch
from torch import Tensor

from kvstore.compression.codec import Context
from kvstore.compression.codecs.balanced import Balanced, columns_of
from kvstore.compression.decorrelation import Operators, factorize, line_order
from kvstore.compression.kernels.torch.tensors import Fragments, upload
from kvstore.compression.matrices import blocks_in, matrix_in
from kvstore.torch_internals import for_each

_TORCH = Operators(torch.log2, lambda x: torch.linalg.cholesky_ex(x).L, lambda x: torch.linalg.inv_ex(x).inverse)
"""PyTorch's operators, in the variants that neither wait for the device nor raise."""


def decorrelated(
    codec: Balanced, chunks: Sequence[Tensor], contexts: Sequence[Context]
) -> tuple[Sequence[Tensor], Fragments]:
    """Return decorrelated copies of float32 chunks, and the fragments with which each chunk's payload ends.

    This waits for the device once, to count the non-zero rows. The device needs float64. NaN or infinity make the
    result meaningless.
    """
    copies = torch.cat(list(chunks)).split([ctx.n for ctx in contexts])
    matrices = [matrix_in(copy, columns_of(ctx.shape), ctx.offset) for copy, ctx in zip(copies, contexts, strict=True)]
    live_rows = torch.stack([matrix.any(1).sum() for matrix in matrices]).tolist()
    sent_columns = [codec.factor_columns(ctx, live) for ctx, live in zip(contexts, live_rows, strict=True)]

    # Group the blocks, each with the index of its chunk and its position there.
    groups: defaultdict[tuple[torch.Size, int], dict[tuple[int, int], Tensor]] = defaultdict(dict)
    for chunk, (matrix, sent) in enumerate(zip(matrices, sent_columns, strict=True)):
        for position, block in enumerate(blocks_in(matrix) if sent else ()):
            groups[block.shape, sent][chunk, position] = block

    factors: dict[tuple[int, int], Tensor] = {}
    for (_, sent), blocks in groups.items():
        factors.update(zip(blocks, _decorrelate(list(blocks.values()), sent), strict=True))

    # A payload ends with its blocks' factors, in order, and the number of their columns.
    endings: Fragments = [[] for _ in chunks]
    for chunk, position in sorted(factors):
        endings[chunk].append(factors[chunk, position])
    for ending, count in zip(endings, upload(sent_columns, copies[0].device, "u1").split(1), strict=True):
        ending.append(count)
    return copies, endings


def _decorrelate(blocks: list[Tensor], sent: int) -> Tensor:
    """Decorrelate blocks of one shape in place, and return a uint8 tensor with each block's factor as a row."""
    stack = torch.stack(blocks).double()
    lines = stack.shape[1]
    identity = torch.eye(lines, dtype=stack.dtype, device=stack.device)
    scale_codes, codes, inverses = factorize(_TORCH, stack, identity, upload(line_order(lines), stack.device), sent)
    for_each("copy_", blocks, list((inverses @ stack).float()))

    rows, columns = torch.tril_indices(lines, min(sent, lines), device=stack.device)
    entries = codes[:, rows, columns].to(torch.int8)
    return torch.cat([scale_codes.to(torch.int16).contiguous().view(torch.uint8), entries.view(torch.uint8)], 1)
