"""A uint8 array type for the payloads that third-party codecs open, which they may also index like `bytes`.

A plain array differs from `bytes` in one way that raises no error: NumPy computes with single bytes modulo 256, so
`data[0] << 8` is 0. The elements of a `ByteArray` do not wrap around.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np


class Byte(np.uint8):
    """A uint8 scalar whose arithmetic with Python integers and other `Byte`s gives an `int`, without wrapping."""


def _as_for_int(name: str) -> Callable[..., Any]:
    """Return an implementation of the operator method `name`, such as "__add__", for `Byte`.

    It applies `int`'s operator if all operands are `Byte`, `int` or `bool`, and `np.uint8`'s otherwise.
    """

    def method(*operands: Any) -> Any:
        """Apply `int`'s operator if all operands are `Byte`, `int` or `bool`, and `np.uint8`'s otherwise."""
        if all(type(operand) in (Byte, int, bool) for operand in operands):
            return getattr(int, name)(*map(int, operands))
        return getattr(np.uint8, name)(*operands)

    return method


_BINARY = ("add", "sub", "mul", "floordiv", "mod", "divmod", "pow", "lshift", "rshift", "and", "or", "xor")

# Give `Byte` each of these operators, including the reflected ones such as `__radd__`.
for _name in ("neg", *_BINARY, *(f"r{name}" for name in _BINARY)):
    setattr(Byte, f"__{_name}__", _as_for_int(f"__{_name}__"))


class ByteArray(np.ndarray[Any, Any]):
    """An array whose uint8 elements are `Byte`s. Computing with the whole array gives ordinary arrays."""

    def __getitem__(self, index: Any) -> Any:
        """Index as NumPy does, but return a single uint8 element as a `Byte`."""
        item: Any = super().__getitem__(index)
        return Byte(item) if type(item) is np.uint8 else item

    def __array_wrap__(self, array: Any, context: Any = None, return_scalar: bool = False, /) -> Any:
        """Return the result of a ufunc as a plain array, or as a scalar if it has no dimensions."""
        plain = np.asarray(array)
        return plain if plain.ndim else plain[()]
