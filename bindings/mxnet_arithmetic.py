"""NumPy's ufuncs with the result dtypes of MXNet's operators, for the arrays of `mxnet_like`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

ARITHMETIC = (np.add, np.subtract, np.multiply, np.true_divide, np.remainder, np.power, np.negative)


def compute(ufunc: np.ufunc, operands: Sequence[Any], out: Any = None) -> Any:
    """Apply a ufunc of `ARITHMETIC` to plain arrays and scalars.

    As in MXNet, a scalar takes the arrays' dtype, the result of a comparison counts as a number, and the quotient of
    integers is truncated. MXNet would also truncate the 0.5 in `integers * 0.5`; here that gives floats.
    """
    values = [value.item() if isinstance(value, np.number) else value for value in operands]
    arrays = [value for value in values if isinstance(value, np.ndarray)]
    dtypes = [array.dtype for array in arrays if array.dtype != bool]
    is_mask = out.dtype == bool if out is not None else ufunc is np.multiply and not dtypes and len(arrays) == 2
    if is_mask:  # so that it can still be an index
        return ufunc(*values, out=out)
    dtype = np.result_type(*dtypes) if dtypes else np.dtype(np.float32)
    values = [_converted(value, dtype) for value in values]
    if ufunc is np.true_divide and np.result_type(*values).kind in "iu":
        return np.floor_divide(values[0] - np.fmod(*values), values[1], out=out)
    return ufunc(*values, out=out)


def _converted(value: Any, dtype: np.dtype[Any]) -> Any:
    if isinstance(value, np.ndarray):
        return value.astype(dtype) if value.dtype == bool else value
    if isinstance(value, float) and dtype.kind in "iu" and value.is_integer():
        value = int(value)
    if isinstance(value, int) and dtype.kind in "iu" and not np.iinfo(dtype).min <= value <= np.iinfo(dtype).max:
        return float(value)
    return value
