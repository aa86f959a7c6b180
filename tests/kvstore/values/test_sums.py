"""Sums of a list of arrays, in order, on the host and on a device."""

import numpy as np
import pytest

from kvstore.compression.conversions import on_host
from kvstore.values.arrays import flattened, sum_in_order
from kvstore.values.dtypes import DTYPES
from tests.compression.conftest import cupy_or_skip

F32 = DTYPES["float32"]


def test_the_order_of_the_list_is_the_order_of_the_additions() -> None:
    arrays = [np.array([value], np.float32) for value in (1.0, 2.0**24, -(2.0**24), 3.0)]
    assert sum_in_order(arrays, F32).tolist() == [3.0]
    assert sum_in_order([arrays[i] for i in (1, 2, 0, 3)], F32).tolist() == [4.0]


@pytest.mark.parametrize("name", ["float16", "bfloat16"])
def test_half_precision_is_summed_in_float32(name: str) -> None:
    arrays = [np.array([value], DTYPES[name]) for value in (1.0, 2.0**-12, 2.0**-12)]
    total = sum_in_order(arrays, DTYPES[name])
    assert total.dtype == np.float32
    assert total.tolist() == [1.0 + 2.0**-11]


def test_integers_wrap_and_bools_are_joined_without_a_warning() -> None:
    assert sum_in_order([np.array([127], np.int8), np.array([1], np.int8)], DTYPES["int8"]).tolist() == [-128]
    assert sum_in_order([np.array([True, False]), np.array([True, False])], DTYPES["bool"]).tolist() == [True, False]


def test_the_sum_of_one_is_a_copy() -> None:
    array = np.ones(3, np.float32)
    total = sum_in_order([array], F32)
    assert not np.shares_memory(total, array)


@pytest.mark.gpu
@pytest.mark.cupy
def test_a_sum_stays_where_its_first_array_lies() -> None:
    cupy, host = cupy_or_skip(devices=2), np.ones(3, np.float32)
    with cupy.cuda.Device(1):
        device = cupy.asarray(host)
    assert type(flattened(device, "w", F32, on_device=True)) is cupy.ndarray
    assert type(flattened(device, "w", F32, on_device=False)) is np.ndarray
    for arrays, kind in (([device, host, device], cupy.ndarray), ([host, device, device], np.ndarray)):
        total = sum_in_order(arrays, F32)
        assert (type(total), total.device) == (kind, arrays[0].device)
        assert total.tolist() == [3, 3, 3]
    assert type(on_host(device)) is np.ndarray
    assert on_host(host) is host
