"""Combines an optimizer's serialized moments with the parameter groups of an earlier round.

A checkpoint may hold moments that are one round newer than its weights. The learning rate must not be newer: most
schedulers compute each rate from the previous one, so the whole schedule would be off.
"""

from __future__ import annotations

from typing import Any

import msgspec
import numpy as np

from kvstore.values.dtypes import NDArray
from kvstore.values.streamed import Streamed


class OlderSettings:
    """A copy of the settings in a serialized optimizer, which can be laid over a later state of that optimizer.

    Only the small parts are copied: the safetensors header, and the parameter groups' tensors, such as learning rates.
    """

    def __init__(self, state: NDArray) -> None:
        """Copy the header and the parameter groups' tensors from `state`, the bytes of a safetensors file."""
        header, self._layout, body = _parts(state)
        self._header = header.copy()
        spans = [entry["data_offsets"] for name, entry in self._layout.items() if name.startswith("/param_groups/")]
        self._tensors = {start: body[start:end].copy() for start, end in spans}

    def __call__(self, newer: NDArray) -> Streamed | None:
        """Return a streamed file that has the saved settings and the moments of `newer`, without copying `newer`.

        Return None if the tensors of `newer` have a different layout.
        """
        _, layout, body = _parts(newer)
        if layout != self._layout:
            return None

        # Each layer is a byte offset and its data. Later layers overwrite earlier ones.
        body_start = len(self._header)
        layers = [
            (0, self._header),
            (body_start, body),
            *((body_start + layer_start, data) for layer_start, data in self._tensors.items()),
        ]

        def read(start: int, stop: int) -> NDArray:
            """Return the bytes `start:stop` of the combined file."""
            piece = np.empty(stop - start, np.uint8)
            for layer_start, data in layers:
                # Copy the part of this layer that overlaps the requested range.
                first = max(start, layer_start)
                end = min(stop, layer_start + len(data))
                if first < end:
                    piece[first - start : end - start] = data[first - layer_start : end - layer_start]
            return piece

        return Streamed((body_start + len(body),), body.dtype, read)


def _parts(state: NDArray) -> tuple[NDArray, dict[str, Any], NDArray]:
    """Split a safetensors file into its header bytes, the header's tensor entries, and the tensor data.

    The header includes its 8-byte length, and the entries omit `__metadata__`. Both arrays are views of `state`.
    """
    # The file begins with the length of its JSON header, in 8 bytes.
    header_end = 8 + int.from_bytes(state[:8].tobytes(), "little")
    layout = msgspec.json.decode(state[8:header_end].tobytes())
    del layout["__metadata__"]
    return state[:header_end], layout, state[header_end:]
