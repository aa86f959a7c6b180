"""What each of PyTorch's operators in this thread costs on the fake CUDA runtime, and a device with MPS's dtypes."""

from contextlib import contextmanager

import torch
from torch.utils import _pytree as pytree
from torch.utils._python_dispatch import TorchDispatchMode

from kvstore.compression.kernels.torch.tensors import has_float64
from scripts.tools.fake_cuda import counters

NOT_ON_MPS = (torch.float64, torch.complex128, torch.uint16, torch.uint32, torch.uint64)


def _on_device(tree):
    return [leaf for leaf in pytree.tree_leaves(tree) if isinstance(leaf, torch.Tensor) and leaf.is_cuda]


class Operators(TorchDispatchMode):
    """`calls` has the name and the counts of each operator, `largest` the bytes of the largest result on the device."""

    def __init__(self):
        super().__init__()
        self.calls = []
        self.largest = 0

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        before = counters.read()
        results = operator(*args, **kwargs or {})
        self.calls.append((operator.overloadpacket.__name__, counters.read().since(before)))
        self.largest = max([self.largest, *(tensor.nbytes for tensor in _on_device(results))])
        return results

    def nonzero(self, field):
        """Return a field of `Counts` for each operator that added to it."""
        return [getattr(counts, field) for _, counts in self.calls if getattr(counts, field)]


class _RefusingDtypes(TorchDispatchMode):
    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        results = operator(*args, **kwargs or {})
        for tensor in _on_device((args, kwargs, results)):
            if tensor.dtype in NOT_ON_MPS:
                raise TypeError(f"{operator}: the device does not support {tensor.dtype}")
        return results


@contextmanager
def like_mps():
    """Within the block and this thread, float64 and unsigned types wider than a byte raise TypeError on the device."""
    has_float64.cache_clear()
    try:
        with _RefusingDtypes():
            yield
    finally:
        has_float64.cache_clear()
