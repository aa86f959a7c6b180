"""Bare state comes back from `serialize` with the same types, or is refused."""

from __future__ import annotations

import dataclasses
import enum
import json
import os
import subprocess
import sys
from collections import Counter, OrderedDict
from fractions import Fraction
from pathlib import Path

import numpy as np
import pytest

from kvstore.errors import CheckpointError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from torch.testing._internal.two_tensor import TwoTensor  # noqa: E402

from kvstore.bindings.torch.checkpoint.registered import NamedTensors  # noqa: E402
from kvstore.bindings.torch.checkpoint.serialize import deserialize, deserialize_into, serialize  # noqa: E402

pytestmark = pytest.mark.slow

GOLDEN = Path(__file__).parents[3] / "kvstore/old_files/golden/registered"
ONE, TWO = torch.ones(2), torch.full((2,), 2.0)
VERSION_2 = {"state": {0: {"step": torch.tensor(3)}}, "betas": (0.5, [None, True]), "milestones": Counter([3, 7])}
VERSION_3 = {
    "keys": {3: ONE, "3": TWO, -1: "a", (1, "b"): None, None: 1.5, False: float("inf")},
    "tags": [{"tensor": "name"}, {"tuple": [1]}, {"items": 2}],
    "bytes": [b"", b"\x00\xff"],
    "counts": Counter({"a": 2, "b": -1}),
    "others": [{4}, np.arange(6, dtype=np.uint32).reshape(2, 3), torch.bfloat16, torch.device("cuda", 1)],
}
MATRIX = torch.tensor([[0.0, 1.5], [2.0, 0.0]])
VERSION_4 = {
    "plain": [torch.Size([2, 3]), OrderedDict(b=1, a=ONE), bytearray(b"ab"), 1 - 2j, {"complex": 1}],
    "constants": [torch.sparse_csr, torch.per_channel_affine],
    "tensors": [MATRIX.to_sparse(), torch.empty(2, 3, dtype=torch.int8, device="meta")],
}
DTYPES = sorted(
    {dtype for name, dtype in vars(torch).items() if isinstance(dtype, torch.dtype) and not name.startswith("q")},
    key=str,
)


@pytest.mark.parametrize(
    ("state", "version"), [(VERSION_2, 2), (VERSION_3, 3), (VERSION_4, 4), ({"a/b": ONE, "a": {"b": TWO}}, 2)]
)
def test_state_comes_back_from_the_lowest_version_that_holds_it(state, version):
    data = serialize(state).tobytes()
    assert repr(deserialize(data)) == repr(state)
    header = json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")])
    assert header["__metadata__"]["format"] == f"gradkv torch optimizer {version}"


def test_files_of_all_versions_open():
    with torch.serialization.safe_globals([TwoTensor, Fraction]):
        loaded = deserialize((GOLDEN / "state4.safetensors").read_bytes())
    assert repr(loaded) == repr(VERSION_4 | {"classes": [TwoTensor(ONE, TWO), Fraction(1, 3)]})
    assert repr(deserialize((GOLDEN / "state3.safetensors").read_bytes())) == repr(VERSION_3)
    expected = VERSION_2 | {"later tag": {"items": [[1, 2]]}}
    assert repr(deserialize((GOLDEN / "state2.safetensors").read_bytes())) == repr(expected)


@pytest.mark.filterwarnings("ignore:ComplexHalf")
@pytest.mark.parametrize("dtype", [dtype for dtype in DTYPES if dtype != torch.bits16], ids=str)
def test_tensors_of_every_dtype_come_back(dtype):
    raw = torch.arange(48, dtype=torch.uint8) % (2 if dtype == torch.bool else 255)
    flat = raw.view(dtype)
    for tensor in (flat, flat[0], flat[:0]):
        loaded = deserialize(serialize(tensor))
        assert (loaded.dtype, loaded.shape) == (dtype, tensor.shape)
    assert deserialize(serialize(flat)).view(torch.uint8).tolist() == raw.tolist()


@pytest.mark.filterwarnings("ignore::UserWarning", "ignore::DeprecationWarning")
def test_sparse_quantized_and_nested_tensors_come_back():
    for tensor in (
        torch.sparse_coo_tensor([[1, 1]], ONE, (3,)),
        MATRIX.to_sparse_csr(),
        MATRIX.to_sparse_csc(),
        MATRIX.to_sparse_bsr((1, 2)),
        torch.quantize_per_tensor(MATRIX, 0.5, 3, torch.quint8),
        torch.quantize_per_channel(MATRIX, torch.tensor([0.5, 0.25]), torch.tensor([0, 1]), 1, torch.qint8),
        torch.nested.nested_tensor([ONE, TWO[:1]]),
    ):
        assert repr(deserialize(serialize(tensor))) == repr(tensor)


class Rounding(enum.Enum):
    NEAREST = 1


@dataclasses.dataclass(frozen=True)
class Recipe:
    rounding: Rounding
    scale: torch.Tensor


def test_instances_of_safe_classes_come_back():
    state = [Recipe(Rounding.NEAREST, ONE), TwoTensor(TwoTensor(ONE, TWO), TwoTensor(TWO, ONE))]
    with torch.serialization.safe_globals([Recipe, Rounding, TwoTensor]):
        assert repr(deserialize(serialize(state))) == repr(state)


def test_a_tensor_subclass_is_found_in_the_receiver():
    saved = torch.nn.Module()
    saved.register_buffer("pair", TwoTensor(ONE, TWO))
    receiver = torch.nn.Module()
    receiver.register_buffer("pair", TwoTensor(torch.zeros(2), torch.zeros(2)))
    deserialize_into(receiver, serialize(saved), "the file")
    assert repr(receiver.pair) == repr(saved.pair)


def test_a_shard_may_be_a_tensor_subclass(preloaded, tmp_path):
    program = """
import torch
from torch.distributed.tensor import DTensor, Shard, init_device_mesh
from torch.testing._internal.two_tensor import TwoTensor
from kvstore.bindings.torch.checkpoint.serialize import deserialize_into, serialize

torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
torch.serialization.add_safe_globals([TwoTensor])
mesh = init_device_mesh("cpu", (1,))
weight = torch.nn.Parameter(DTensor.from_local(torch.zeros(2), mesh, [Shard(0)]))
saved, loaded = torch.optim.SGD([weight]), torch.optim.SGD([weight])
saved.state[weight]["moment"] = DTensor.from_local(TwoTensor(torch.ones(2), -torch.ones(2)), mesh, [Shard(0)])
deserialize_into(loaded, serialize(saved), "the file")
assert repr(loaded.state[weight]) == repr(saved.state[weight]) and "TwoTensor" in repr(loaded.state[weight])
"""
    (path := tmp_path / "program.py").write_text(program)
    subprocess.run([*preloaded, path], check=True, timeout=200, env=os.environ | {"GLOO_SOCKET_IFNAME": "lo"})


def test_a_class_is_never_imported_by_its_name_in_a_file(monkeypatch):
    data = serialize(TwoTensor(ONE, TWO))
    monkeypatch.delitem(sys.modules, TwoTensor.__module__)
    with pytest.raises(CheckpointError, match=r"two_tensor\.TwoTensor: pass that class to .*add_safe_globals"):
        deserialize(data)
    assert TwoTensor.__module__ not in sys.modules


def test_other_values_are_refused():
    for value in (object(), Rounding.NEAREST, np.array(["text"])):
        with pytest.raises(CheckpointError, match="/state/odd"):
            serialize({"odd": value})


def test_only_placeholder_buffers_take_the_saved_shape():
    saved = serialize(NamedTensors(lambda: {"scale": TWO}))
    placeholder = torch.tensor([])
    deserialize_into(NamedTensors(lambda: {"scale": placeholder}), saved, "the file")
    assert placeholder.tolist() == [2, 2]
    for other in (torch.ones(3), torch.nn.Parameter(torch.ones(1), requires_grad=False)):
        with pytest.raises(CheckpointError, match=r"'scale' had shape \(2,\)"):
            deserialize_into(NamedTensors({"scale": other}.copy), saved, "the file")


class Counted:
    def __init__(self, start):
        self.start, self.count = start, 0

    def __reduce__(self):
        return Counted, (self.start,), [self.count]

    def __setstate__(self, state):
        (self.count,) = state


def test_a_safe_class_may_describe_its_own_arguments_and_state():
    counted = Counted(3)
    counted.count = 5
    with torch.serialization.safe_globals([Counted]):
        assert vars(deserialize(serialize(counted))) == {"start": 3, "count": 5}


@pytest.mark.parametrize(
    ("known", "unknown", "text"),
    [(b"optimizer 3", b"optimizer 9", "does not contain the state"), (b"float16", b"float17", "no dtype 'float17'")],
)
def test_an_unknown_version_or_dtype_is_refused(known, unknown, text):
    with pytest.raises(CheckpointError, match=text):
        deserialize(serialize(torch.float16).tobytes().replace(known, unknown))
