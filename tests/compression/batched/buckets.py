"""Buckets of awkward tensors, and the comparison of `Batch` with the host's encoder on any device."""

import math
from unittest import mock

import numpy as np
import torch

from kvstore.compression.batched.batch import Batch
from kvstore.compression.batched.slots import from_slot
from kvstore.compression.codec import Context
from kvstore.compression.encoder import KeyEncoder
from kvstore.compression.kernels import choose
from kvstore.compression.registry import codec_named, parse_params
from kvstore.values.arrays import Template, host_view, like

CHUNK = 8192
SETTINGS = {
    "auto": {"type": "auto"},
    "auto-4": {"type": "auto", "bits": 4, "seed": 5},
    "auto-feedback": {"type": "auto", "scaled": True},
    "eden": {"type": "eden"},
    "eden-3-narrow": {"type": "eden", "bits": 3, "block": 256},
    "eden-feedback": {"type": "eden", "scaled": True},
    "drive": {"type": "drive", "block": CHUNK},
    "2bit": {"type": "2bit"},
    "2bit-fixed": {"type": "2bit", "threshold": 0.3},
    "2bit-forgetful": {"type": "2bit", "error_feedback": "off"},
}


def gradients(rng, dtype=np.float32, extremes=True):
    """Tensors whose chunks begin in mid-row, end in short blocks, hold zeros, or are too small to be compressed."""

    def normal(*shape):
        return rng.standard_normal(shape)

    embedding = normal(300, 70) * (rng.random((300, 1)) < 0.2)
    embedding[117:236] = 0  # a whole chunk
    hidden = np.zeros(8000)
    hidden[-3:] = 1, -2, 0.1  # behind the last whole line, where the threshold's first sample does not look
    arrays = [
        normal(130, 97) * np.exp(normal(130, 1)) * np.exp(normal(97)), normal(768), normal(1), normal(0), normal(3, 2),
        embedding, normal(3, 5000), normal(64, 64), normal(9000), normal(40, 3, 3, 3), np.zeros((20, 10)),
        -np.zeros(100), np.full((16, 8), 0.75), hidden, normal(50, 40) * (rng.random(40) < 0.5), normal(500, 1),
    ]  # fmt: skip
    if extremes and dtype == np.float32:
        arrays += [normal(20, 30) * 1e-42, normal(20, 30) * 1e34, normal(40, 9) * np.logspace(-40, 30, 40)[:, None]]
    return [array.astype(dtype) for array in arrays]


def tensor(array, device):
    return like(Template(array.shape, array.dtype, "torch", device), array)


def bits(values):
    return host_view(values, "").tobytes()


class Sender:
    """Encodes one rank's gradients with the reference kernels, and describes their chunks for a `Batch`."""

    def __init__(self, setting, arrays, rank=0):
        self.params = parse_params(setting)
        self.encoders = [
            KeyEncoder(f"k{i}", a.size, a.dtype, rank=rank, chunk_elements=CHUNK, shape=a.shape)
            for i, a in enumerate(arrays)
        ]

    def contexts(self, round=1):
        return [
            Context(
                e.key,
                min(e.chunk_elements, e.n - start),
                index,
                start,
                e.rank,
                round,
                self.params.seed,
                e.dtype,
                e.shape,
            )
            for e in self.encoders
            for index, start in enumerate(e.chunk_starts)
        ]

    def batch(self, device):
        return Batch([(self.params, ctx) for ctx in self.contexts()], device)

    def encode(self, arrays, round=1):
        with mock.patch.object(choose, "host_backend", lambda: "reference"):
            pushes = [e.prepare(array, self.params, round) for e, array in zip(self.encoders, arrays, strict=True)]
            return [chunk for push in pushes for chunk in push.encoder.encode(push)]

    def residual(self):
        return np.concatenate([np.zeros(e.n, "f4") if e.residual is None else e.residual for e in self.encoders])


def flat(arrays, device):
    return tensor(np.concatenate([array.reshape(-1) for array in arrays]), device)


def payloads(batch, encoded, contexts):
    slots = np.split(encoded.data.cpu().numpy(), np.cumsum(encoded.sizes)[:-1])
    return [from_slot(*arguments) for arguments in zip(batch.params, slots, contexts, strict=True)]


def decoded_on_host(batch, encoded, contexts):
    parts = [np.empty(ctx.n, np.float32) for ctx in contexts]
    for params, payload, ctx, out in zip(
        batch.params, payloads(batch, encoded, contexts), contexts, parts, strict=True
    ):
        codec = codec_named(params.type)
        codec.write(codec.open(payload, ctx), out)
    return np.concatenate(parts)


def decoded(batch, encoded, contexts):
    out = torch.full((batch.n,), math.nan, device=batch.device)
    batch.decode(encoded.data, contexts, out, encoded.sizes)
    return out


def check_equals_host(setting, device, rng, dtype=np.float32, rounds=2):
    """Payloads, residuals and decoded values are the host's, bit for bit."""
    sender = Sender(setting, gradients(rng, dtype), rank=3)
    batch = sender.batch(device)
    residual = torch.zeros(batch.n, device=device) if batch.feedback else None
    for round in range(1, rounds + 1):
        arrays, contexts = gradients(rng, dtype), sender.contexts(round)
        values = flat(arrays, device)
        encoded = batch.encode(values, contexts, residual)
        assert bits(values) == bits(flat(arrays, "cpu"))
        found = zip(batch.params, payloads(batch, encoded, contexts), contexts, strict=True)
        for (params, payload, ctx), chunk in zip(found, sender.encode(arrays, round), strict=True):
            assert (params.type, payload.meta) == (chunk.codec, chunk.payload.meta), ctx
            assert bits(payload.data) == bits(chunk.payload.data), ctx
        assert residual is None or bits(residual) == bits(sender.residual())
        assert bits(decoded(batch, encoded, contexts)) == bits(decoded_on_host(batch, encoded, contexts))


def check_close_to_host(setting, device, rng):
    """Without float64: payloads decode to the host's bits, and each chunk's error is that of the host's encoder."""
    arrays = gradients(rng, extremes=False)
    arrays += [arrays[0] * np.float32(1e-28), arrays[0] * np.float32(1e28)]  # their squares are no float32
    sender = Sender(setting, arrays)
    batch, contexts, values = sender.batch(device), sender.contexts(), flat(arrays, device)
    encoded = batch.encode(values, contexts, torch.zeros_like(values))
    found = decoded_on_host(batch, encoded, contexts)
    assert bits(decoded(batch, encoded, contexts)) == bits(found)
    cuts = np.cumsum([ctx.n for ctx in contexts])[:-1]
    exact = np.split(values.cpu().numpy().astype(np.float64), cuts)
    for ctx, chunk, ours, x in zip(contexts, sender.encode(arrays), np.split(found, cuts), exact, strict=True):
        theirs = np.zeros(ctx.n, np.float32)
        codec_named(chunk.codec).decode_add(chunk.payload, theirs, ctx)
        assert np.linalg.norm(ours - x) <= 1.05 * np.linalg.norm(theirs - x) + 1e-6 * np.linalg.norm(x), ctx
