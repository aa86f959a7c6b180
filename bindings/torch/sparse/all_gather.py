"""The mean of sparse gradients under `codec_hook`: ranks all-gather their rows uncompressed, and each sums them.

A message is the ascending row ids as uint32, then the rows. The sum is in rank order, so all ranks get the same bits.
"""

from __future__ import annotations

import zlib
from dataclasses import replace

import numpy as np

import torch
from kvstore.bindings.torch.ddp.reduce.channel import BaseChannel, Steps
from kvstore.bindings.torch.sparse.gradients import coalesced
from kvstore.errors import MismatchError, PayloadError
from kvstore.values.arrays import like
from kvstore.values.dtypes import as_bytes_view
from kvstore.values.rows import Rows, checked_ids, describe_value, rows_of, summed, width_of
from torch import Tensor


def mean_of_rows(name: str, gradient: Tensor, channel: BaseChannel) -> Steps[Tensor]:
    """Return the mean of all ranks' COO gradients, coalesced. Every rank must call this for the same parameter.

    This is a generator, which yields the channel's two exchanges and has the mean as its return value. Raises
    MismatchError if the ranks' parameters differ, and PayloadError for an invalid number of rows.
    """
    template = describe_value(gradient, name)
    table_rows = template.shape[0]
    width = width_of(template.shape)
    ranks = channel.size
    own_rows = rows_of(template, [gradient], name, "gradient")

    # Exchange the numbers of rows, and a checksum of the parameter's name, shape and dtype.
    description = repr((name, template.shape, template.dtype.name))
    checksum = zlib.crc32(description.encode()) >> 1
    tag = channel.tag()
    headers = yield from channel.exchange_numbers([[own_rows.ids.size, checksum]] * ranks)
    for rank, (size, their_checksum) in enumerate(headers):
        if their_checksum != checksum:
            text = f"rank {rank} and rank {channel.rank} have different sparse parameters in place of {name!r}"
            raise MismatchError(f"{text}: the model must be the same on every rank", rank=rank)
        if not 0 <= size <= table_rows:
            raise PayloadError(f"rank {rank} announces {size} rows of {name!r}, which has {table_rows}", rank=rank)

    # Send this rank's ids and rows to every rank. Each id takes 4 bytes.
    id_bytes = own_rows.ids.astype("<u4").view(np.uint8)
    message = np.concatenate([id_bytes, as_bytes_view(own_rows.values.reshape(-1))])
    sizes = [size * (4 + width * template.dtype.itemsize) for size, _ in headers]
    messages = yield from channel.exchange(tag, [torch.from_numpy(message)] * ranks, sizes, max(sizes))

    # Split each rank's message into its ids and its rows.
    parts = []
    for (size, _), received in zip(headers, messages, strict=True):
        data = received.numpy()
        ids = checked_ids(data[: 4 * size].view("<u4"), table_rows, name, "gradient")
        parts.append(Rows(ids, data[4 * size :].view(template.dtype).reshape(size, width)))

    total = summed(parts, template)
    with np.errstate(all="ignore"):  # NaN and Inf are passed on to all ranks.
        mean = (total.values / ranks).astype(template.dtype, copy=False)
    return coalesced(torch.from_numpy(total.ids), like(replace(template, shape=mean.shape), mean), gradient)
