"""Adds pulled differences to the copies of keys on a PyTorch device, so that only encoded bytes are uploaded.

The result has the same bits as `copies.add_difference` gives on the host, which has also validated the payloads. The
exception is -0.0, which becomes 0.0 here even in the rows that the host skips.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from kvstore.compression.batched.batch import SLAB, cached_batch, slab_runs
from kvstore.compression.batched.slots import ReceivedContext, slot_params
from kvstore.compression.codec import Params
from kvstore.compression.codecs.balanced import BalancedParams, columns_of
from kvstore.compression.copies import EncodedDifference
from kvstore.torch_internals import for_each


class ChunkUpdate(NamedTuple):
    """One chunk's encoded difference, ready to be decoded on a device and added to `target`, that chunk of the copy.

    `data` is the payload's bytes, in host memory.
    """

    target: Tensor
    params: Params
    context: ReceivedContext
    data: np.ndarray


def updates_of(copy: Tensor, differences: Iterable[EncodedDifference]) -> list[ChunkUpdate] | None:
    """Return a `ChunkUpdate` for each of a key's differences, targeting its chunk of the contiguous tensor `copy`.

    Return None unless all can be decoded on the device. That needs `balanced` payloads with whole levels, whose row
    length matches the tensor's shape.
    """
    flat = copy.view(-1)
    shape = tuple(copy.shape)
    updates = []
    for codec, payload, ctx in differences:
        meta = payload.meta
        if codec != "balanced" or meta.get("whole") != 1 or meta["columns"] != columns_of(shape):
            return None

        params = BalancedParams(bits=int(meta["bits"]), block=int(meta["block"]))
        context = ReceivedContext(
            ctx.key, ctx.n, ctx.chunk, ctx.offset, dtype=ctx.dtype, shape=shape, stream=int(meta["stream"])
        )
        if slot_params(params, context) is not params:  # A `Batch` expects so small a chunk to be uncompressed.
            return None
        updates.append(ChunkUpdate(flat[ctx.offset : ctx.offset + ctx.n], params, context, payload.data))
    return updates


def apply_updates(updates: Iterable[ChunkUpdate]) -> None:
    """Decode the differences and add them to their targets in place, without waiting for the device.

    They are processed in batches of one device and dtype, of at most `SLAB` elements.
    """
    groups = defaultdict(list)
    for update in updates:
        groups[update.target.device, update.target.dtype].append(update)
    for group in groups.values():
        for run in slab_runs(group, SLAB, lambda update: update.context.n):
            _apply(run)


def _apply(run: list[ChunkUpdate]) -> None:
    """Decode updates of one device and dtype in one batch, and add them to their targets in float32.

    For a narrower dtype, finite sums are clamped to its range before they are written back.
    """
    targets = [update.target for update in run]
    contexts = [update.context for update in run]
    batch = cached_batch([(update.params, update.context) for update in run], targets[0].device)

    data = torch.from_numpy(np.concatenate([update.data for update in run]))
    values = torch.empty(batch.n, dtype=torch.float32, device=batch.device)
    batch.decode(data, contexts, values, [update.data.size for update in run])

    # Add in float32. For a narrower dtype, clamp the sums so that finite values stay finite.
    values += torch.cat(targets)
    if targets[0].dtype != torch.float32:
        largest = torch.finfo(targets[0].dtype).max
        values = torch.where(values.isinf(), values, values.clamp(-largest, largest)).to(targets[0].dtype)
    for_each("copy_", targets, values.split([context.n for context in contexts]))
