"""Combines an optimizer's serialized moments with the parameter groups of an earlier round.

A checkpoint may hold moments that are a round newer than its weights. The learning rate must not be: most schedulers
compute the next rate from the last, so the whole schedule would be off.
"""

from __future__ import annotations

from typing import Any

import msgspec
import numpy as np

from kvstore.values.dtypes import NDArray
from kvstore.values.streamed import Streamed


class OlderSettings:
    """Copies what is small in a result of `serialize`: its header, and rates that are tensors."""

    def __init__(self, state: NDArray) -> None:
        header, self._layout, body = _parts(state)
        self._header = header.copy()
        spans = [one["data_offsets"] for name, one in self._layout.items() if name.startswith("/param_groups/")]
        self._tensors = {start: body[start:end].copy() for start, end in spans}

    def __call__(self, newer: NDArray) -> Streamed | None:
        """Return the combination, without copying `newer`. None if the optimizer has other tensors by now."""
        _, layout, body = _parts(newer)
        if layout != self._layout:
            return None
        offset = len(self._header)
        layers = [(0, self._header), (offset, body), *((offset + at, data) for at, data in self._tensors.items())]

        def read(start: int, stop: int) -> NDArray:
            piece = np.empty(stop - start, np.uint8)
            for at, data in layers:
                first = max(start, at)
                end = min(stop, at + len(data))
                if first < end:
                    piece[first - start : end - start] = data[first - at : end - at]
            return piece

        return Streamed((offset + len(body),), body.dtype, read)


def _parts(state: NDArray) -> tuple[NDArray, dict[str, Any], NDArray]:
    """Return the header of a safetensors file, its entries for tensors, and the rest."""
    end = 8 + int.from_bytes(state[:8].tobytes(), "little")
    layout = msgspec.json.decode(state[8:end].tobytes())
    del layout["__metadata__"]
    return state[:end], layout, state[end:]
