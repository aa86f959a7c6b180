"""Bare state comes back from `serialize` with the same types, or is refused."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

import numpy as np
import pytest

from kvstore.errors import CheckpointError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch.checkpoint.registered import NamedTensors  # noqa: E402
from kvstore.bindings.torch.checkpoint.serialize import deserialize, deserialize_into, serialize  # noqa: E402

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
DTYPES = sorted(
    {dtype for name, dtype in vars(torch).items() if isinstance(dtype, torch.dtype) and not name.startswith("q")},
    key=str,
)


@pytest.mark.parametrize(("state", "version"), [(VERSION_2, 2), (VERSION_3, 3), ({"a/b": ONE, "a": {"b": TWO}}, 2)])
def test_state_comes_back_from_the_lowest_version_that_holds_it(state, version):
    data = serialize(state).tobytes()
    assert repr(deserialize(data)) == repr(state)
    header = json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")])
    assert header["__metadata__"]["format"] == f"gradkv torch optimizer {version}"


def test_files_of_both_versions_open():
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


def test_other_values_are_refused():
    from torch.testing._internal.two_tensor import TwoTensor

    for value in (object(), TwoTensor(ONE, TWO), ONE.to_sparse(), np.array(["text"]), ONE.to("meta")):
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
