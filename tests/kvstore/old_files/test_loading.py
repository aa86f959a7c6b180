"""Files of earlier versions: they load, training goes on as it did then, and what is saved next has the same content.

`golden/` holds two saves of one training, after three steps and after four (`later`): of a store in one process, and of
a job with two workers and two servers.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import safetensors
import safetensors.numpy

import kvstore
from kvstore.store import KVStore

GOLDEN = Path(__file__).parent / "golden"
CODECS: dict[str, dict[str, Any]] = {
    "w": {"type": "none"},
    "h": {"type": "2bit", "threshold": 0.5, "momentum": 0.5},
    "e": {"type": "ef21", "ratio": 0.25},
}
START = {"w": np.ones((2, 3), np.float32), "h": np.ones(40, np.float16), "e": np.ones((4, 20), np.float32), 7: 5}


def gradient(rank: int, step: int) -> dict[Any, Any]:
    return {
        "w": np.full((2, 3), 0.5 + rank, np.float32),
        "h": np.full(40, 0.25 * step, np.float16),
        "e": (np.arange(80, dtype=np.float32).reshape(4, 20) - 16 * step) / (8 << rank),
    }


def compress(store: KVStore) -> None:
    store.set_gradient_compression({"type": "2bit"}, CODECS)


def begin(store: KVStore) -> None:
    store.set_optimizer("sgd", learning_rate=0.5, momentum=0.5, lr_mult={"w": 0.5})
    store.init(START)
    compress(store)


def content(path: Path) -> dict[str, Any]:
    """All that a file says, but for the name of its save and the numbers of its tensors."""
    with safetensors.safe_open(path, "np") as file:
        manifest = json.loads(file.metadata()["manifest"])
    tensors = safetensors.numpy.load_file(path)
    found = {(kind, key, part): tensors.pop(name) for name, kind, key, part in manifest.pop("tensors")}
    assert set(tensors) == {"digest"} and manifest.pop("save")
    manifest["extra"].setdefault("user_state", {})  # older files have none
    assert manifest["extra"].pop("ranks with files", [0, 1]) == [0, 1]  # nor do they have this
    manifest["steps"], manifest["rounds"] = sorted(manifest["steps"], key=repr), sorted(manifest["rounds"], key=repr)
    arrays = {place: (array.dtype.name, array.shape, array.tolist()) for place, array in found.items()}
    return {**manifest, "arrays": arrays}


def push_by_device(store: KVStore, step: int) -> None:
    ranks = [gradient(rank, step) for rank in range(2)]
    store.push({key: [values[key] for values in ranks] for key in ranks[0]})


def test_a_local_store_goes_on(tmp_path: Path) -> None:
    store = kvstore.create("device")
    store.load(GOLDEN / "local.ckpt")
    compress(store)
    push_by_device(store, 3)
    store.save(tmp_path / "local")
    assert content(tmp_path / "local") == content(GOLDEN / "local.later.ckpt")


@pytest.mark.slow
def test_a_job_goes_on(make_job: Callable[..., Any], tmp_path: Path) -> None:
    def resume(store: KVStore) -> None:
        begin(store)
        store.load(GOLDEN / "job.ckpt")
        store.pushpull(gradient(store.rank, 3))
        store.save(tmp_path / "job")

    make_job(2, 2, chunk_elements=64).parallel(resume)
    for rank in ("", ".rank0", ".rank1"):
        assert content(tmp_path / f"job{rank}") == content(GOLDEN / f"job.later.ckpt{rank}")


@pytest.mark.parametrize("name", ["local", "job"])
def test_files_hold_every_kind_of_array(name: str) -> None:
    """Else the tests above would show nothing of it."""
    files = [content(path) for path in sorted(GOLDEN.glob(f"{name}*")) if "later" not in path.name]
    kinds = {kind for file in files for kind, _, _ in file["arrays"]}
    assert kinds == {"value", "master", "state", "residual", "codec"}
