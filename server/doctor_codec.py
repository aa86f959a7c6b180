"""The part of `gradkv doctor` that times the codec `auto` on a PyTorch device, for `gradkv plan --gpu-codec`.

It runs in a process of its own, takes the device's name as its argument, and writes `CodecRates`.
"""

from __future__ import annotations

import importlib
import sys
import timeit
from collections.abc import Callable
from pathlib import Path

import msgspec
import numpy as np

from kvstore.compression.codec import CHUNK_ELEMENTS, Context
from kvstore.compression.policy import AUTO
from kvstore.compression.registry import parse_params

REPORT = "codec.json"
"""The file in the working directory to which this process writes its `CodecRates`."""
CHUNKS = 25
"""The timed gradient has this many chunks of 1 MiB, and so fills one of DDP's buckets."""
COLUMNS = 1024
"""The number of columns of the timed gradient, which is a matrix."""
REPEATS = 3
"""How often each operation is timed."""


class CodecRates(msgspec.Struct):
    """The bytes of float32 gradients that a device encodes and decodes per second."""

    encode: float
    decode: float

    def describe(self) -> list[str]:
        """Return the lines about these rates for the doctor's report. The last has a `gradkv plan` command to paste."""
        encode, decode = (f"{rate / 1e9:.3g}" for rate in (self.encode, self.decode))
        return [
            f"The codec auto on the GPU: encodes {encode} GB/s of gradients, and decodes {decode} GB/s",
            f"To predict with these rates: gradkv plan --gpu-codec {encode}GB/s,{decode}GB/s",
        ]


def measure_rates(device: str, chunks: int = CHUNKS) -> CodecRates:
    """Measure how fast `device` encodes and decodes a random gradient of `chunks` chunks with the codec `auto`.

    Each rate is the gradient's bytes over the shortest of `REPEATS` timings.

    It times the batches that the hook uses, including the payloads' copies to and from the host.
    """
    # The doctor's own process imports this module, and must not load PyTorch.
    torch = importlib.import_module("torch")
    from kvstore.compression.batched.batch import Batch
    from kvstore.compression.batched.transfers import to_host

    shape = (chunks * CHUNK_ELEMENTS // COLUMNS, COLUMNS)
    contexts = [
        Context("gradient", CHUNK_ELEMENTS, chunk, offset=chunk * CHUNK_ELEMENTS, shape=shape)
        for chunk in range(chunks)
    ]
    params = parse_params(AUTO)
    batch = Batch([(params, context) for context in contexts], device)
    gradient = torch.from_numpy(np.random.default_rng(0).standard_normal(batch.n, np.float32)).to(device)
    decoded = torch.empty_like(gradient)

    # Encode once beforehand, to get the payloads whose decoding is timed.
    data, sizes = batch.encode(gradient, contexts)
    (payloads,) = to_host([data])

    # Each of these ends with a copy to the host, which waits until the device has finished.
    def encode() -> None:
        """Encode the gradient on the device, and copy the payloads to the host."""
        to_host([batch.encode(gradient, contexts).data])

    def decode() -> None:
        """Decode the host's payloads into `decoded`, and copy one element back in order to wait for the device."""
        batch.decode(payloads, contexts, decoded, sizes)
        to_host([decoded[-1:]])

    # A float32 has 4 bytes.
    return CodecRates(4 * batch.n / _least_seconds(encode), 4 * batch.n / _least_seconds(decode))


def _least_seconds(call: Callable[[], None]) -> float:
    """Run `call` `REPEATS` times, and return the shortest time in seconds. The first call may also load kernels."""
    return min(timeit.repeat(call, number=1, repeat=REPEATS))


if __name__ == "__main__":
    Path(REPORT).write_bytes(msgspec.json.encode(measure_rates(sys.argv[1])))
