"""`flat_memory` gives a view of an array only if reading and writing it is the same as using the array."""

import gc
import weakref

import numpy as np
import pytest

from kvstore.values.arrays import Template, describe, flat_memory

TEMPLATE = Template((2, 3), np.dtype(np.float32))


@pytest.fixture
def torch():
    return pytest.importorskip("torch")


def test_a_numpy_array_is_written_through_its_view():
    whole = np.zeros((3, 3), np.float32)
    flat_memory(whole[1:], TEMPLATE)[:] = range(6)
    assert whole.tolist() == [[0, 0, 0], [0, 1, 2], [3, 4, 5]]


@pytest.mark.parametrize("shape", [(), (0,), (2, 0)])
def test_numpy_scalars_and_empty_arrays_have_a_view(shape):
    array = np.zeros(shape, np.float32)
    flat = flat_memory(array, describe(array, "w"))
    flat[:] = 1
    assert flat.shape == (array.size,)
    assert array.sum() == array.size


UNSUITABLE_ARRAYS = {
    "transposed": np.zeros((3, 2), np.float32).T,
    "strided": np.zeros((2, 6), np.float32)[:, ::2],
    "another dtype": np.zeros((2, 3), np.int32),
    "another byte order": np.zeros((2, 3), np.dtype(np.float32).newbyteorder()),
    "another shape": np.zeros((3, 2), np.float32),
    "read-only": np.frombuffer(bytes(24), np.float32).reshape(2, 3),
    "unaligned": np.frombuffer(bytearray(25), np.float32, 6, 1).reshape(2, 3),
    "masked": np.ma.zeros((2, 3), np.float32),
    "list": [[0.0] * 3] * 2,
    "none": None,
}


@pytest.mark.parametrize("name", UNSUITABLE_ARRAYS)
def test_other_arrays_have_no_view(name):
    assert flat_memory(UNSUITABLE_ARRAYS[name], TEMPLATE) is None


@pytest.mark.parametrize("dtype", ["float32", "float16", "bfloat16", "int64"])
def test_a_tensor_is_written_through_its_view(torch, dtype):
    whole = torch.zeros(3, 3, dtype=getattr(torch, dtype))
    flat_memory(whole[1:], describe(whole[1:], "w"))[:] = np.arange(6)
    assert whole.tolist() == [[0, 0, 0], [0, 1, 2], [3, 4, 5]]


def test_a_tensor_that_requires_a_gradient_has_a_view(torch):
    leaf = torch.ones(2, 3, requires_grad=True)
    assert flat_memory(leaf * 2, TEMPLATE).tolist() == [2] * 6
    flat_memory(leaf, TEMPLATE)[:] = 3
    assert leaf.tolist() == [[3] * 3] * 2


def with_storage_of(torch, nbytes):
    tensor = torch.zeros(3, 3)[1:]
    tensor.untyped_storage().resize_(nbytes)
    return tensor


UNSUITABLE_TENSORS = {
    "transposed": lambda torch: torch.zeros(3, 2).T,
    "strided": lambda torch: torch.zeros(2, 6)[:, ::2],
    "expanded": lambda torch: torch.zeros(1).expand(2, 3),
    "another dtype": lambda torch: torch.zeros(2, 3, dtype=torch.int32),
    "unknown dtype": lambda torch: torch.zeros(2, 3, dtype=torch.complex64),
    "another shape": lambda torch: torch.zeros(3, 2),
    "lazily negated": lambda torch: torch.zeros(2, 3)._neg_view(),
    "sparse": lambda torch: torch.zeros(2, 3).to_sparse(),
    "meta": lambda torch: torch.zeros(2, 3, device="meta"),
    "unaligned": lambda torch: torch.frombuffer(bytearray(25), dtype=torch.float32, offset=1).view(2, 3),
    "freed storage": lambda torch: with_storage_of(torch, 0),
    "shrunk storage": lambda torch: with_storage_of(torch, 32),
}


@pytest.mark.parametrize("name", UNSUITABLE_TENSORS)
def test_other_tensors_have_no_view(torch, name):
    assert flat_memory(UNSUITABLE_TENSORS[name](torch), TEMPLATE) is None


def test_an_empty_tensor_has_no_memory_to_view(torch):
    assert flat_memory(torch.zeros(2, 0), Template((2, 0), TEMPLATE.dtype)) is None


@pytest.mark.parametrize("is_deleted", [True, False], ids=["tensor deleted", "tensor gets other memory"])
def test_a_view_keeps_the_memory_of_its_tensor_for_as_long_as_it_lives(torch, is_deleted):
    memory = np.ones((2, 3), np.float32)
    alive, tensor = weakref.ref(memory), torch.from_numpy(memory)
    flat = flat_memory(tensor, TEMPLATE)
    del memory
    if is_deleted:
        del tensor
    else:
        tensor.data = torch.zeros(2, 3)

    gc.collect(0)
    assert alive() is not None
    assert flat.tolist() == [1] * 6
    del flat
    assert alive() is None
