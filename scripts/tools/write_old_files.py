"""Write one file of every kind that a release saves, as fixtures for `tests/kvstore/old_files/test_releases.py`.

Run it in a checkout of the release::

    python scripts/tools/write_old_files.py tests/kvstore/old_files/releases/$(git rev-parse --short HEAD)

Each training is saved after `SAVED` rounds and continues until `LAST`. `expected.json` has its values at both points.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np

import kvstore

SAVED, LAST = 3, 5
SHAPE = (4, 6)
SCHEDULE = {"name": "factor", "step": 2, "factor": 0.5}
OPTIMIZERS: dict[str, dict[str, Any]] = {
    "sgd": {"momentum": 0.8, "schedule": SCHEDULE}, "nag": {"momentum": 0.8}, "adam": {}, "adamw": {"wd": 0.05},
    "adagrad": {}, "rmsprop": {}, "signum": {},
}  # fmt: skip
CODECS: dict[str, dict[str, Any]] = {
    "2bit": {"type": "2bit", "threshold": 0.75}, "topk": {"type": "topk", "ratio": 0.25},
    "dgc": {"type": "dgc", "ratio": 0.25, "momentum": 0.9}, "ef21": {"type": "ef21", "ratio": 0.25},
    "powersgd": {"type": "powersgd", "rank": 1},
}  # fmt: skip
SERVER = [sys.executable, "-m", "kvstore.server"]
PATIENCE = 60.0


def set_up(store: Any, optimizer: str | None, compressed: bool) -> list[str]:
    """Configure a store and return its keys: one per codec if `compressed`."""
    keys = list(CODECS) if compressed else ["w"]
    if compressed:
        store.set_gradient_compression(CODECS["2bit"], CODECS)
    if optimizer:
        store.set_optimizer(optimizer, learning_rate=0.125, **OPTIMIZERS[optimizer])
    store.init({key: np.ones(SHAPE, np.float32) for key in keys})
    return keys


def train(store: Any, keys: list[str], first: int, last: int) -> list[list[float]]:
    """Run the rounds after `first` up to `last`, and return the values. A local store gets two devices' gradients."""
    for step in range(first, last):
        gradients = [np.sin(np.arange(24.0) ** 2 + 3 * step + rank).reshape(SHAPE).astype("f4") for rank in range(2)]
        for key in keys:
            store.pushpull(key, gradients[store.rank] if store.num_workers > 1 else gradients)
    return [store.pull(key).ravel().tolist() for key in keys]


def write_checkpoint(kind: str, optimizer: str, path: Path) -> dict[str, Any]:
    with kvstore.create(kind) as store:
        keys = set_up(store, optimizer, compressed=kind != "local")
        saved = train(store, keys, 0, SAVED)
        store.save(path)
        if path.stem == "adam":
            store.save_optimizer_states(path.with_suffix(".states"), dump_optimizer=True)
        return {"saved": saved, "last": train(store, keys, SAVED, LAST)}


def write_job(folder: Path) -> Any:
    """Write the checkpoint of two workers, and their periodic checkpoint."""
    options = ["--checkpoint-dir", "snapshot", "--checkpoint-every", str(SAVED)]
    launch = [*SERVER, "launch", "-n", "2", "-s", "1", *options, "--", sys.executable, __file__, "--worker"]
    subprocess.run(launch, cwd=folder, check=True, timeout=PATIENCE)
    results = [folder / f"{rank}.json" for rank in range(2)]
    expected = json.loads(results[0].read_text())
    for path in results:
        path.unlink()
    return expected


def write_journal(path: Path) -> None:
    """Write the journal of two gossip workers that have completed `SAVED` rounds."""
    program = (
        "import kvstore, numpy, signal\n"
        "store = kvstore.create('dist_gossip', transport='tcp')\n"
        "model = store.init({'w': numpy.ones(6, 'f4')})\n"
        f"while store.round < {SAVED}: store.pushpull(model, out=model)\n"
        "signal.pause()"
    )
    scheduler = [*SERVER, "scheduler", "--gossip", "-n", "2", "--port", "0", "--journal", str(path)]
    with tempfile.TemporaryDirectory() as empty:
        processes = [subprocess.Popen(scheduler, stdout=subprocess.PIPE, text=True, cwd=empty)]
        try:
            assert processes[0].stdout is not None
            port = processes[0].stdout.readline().rpartition(":")[2].strip()
            env = {**os.environ, "DMLC_PS_ROOT_URI": "127.0.0.1", "DMLC_PS_ROOT_PORT": port, "DMLC_NUM_WORKER": "2"}
            processes += [
                subprocess.Popen([sys.executable, "-c", program], env=env, cwd=empty, text=True) for _ in "ab"
            ]
            deadline = time.monotonic() + PATIENCE
            while not path.exists() or json.loads(path.read_text())["round"] < SAVED:
                if time.monotonic() > deadline:
                    raise TimeoutError(f"{path} did not reach round {SAVED}")
                time.sleep(0.1)
        finally:
            for process in processes:
                process.kill()  # a coordinator that ends normally removes its journal
                process.wait()


def main(argument: str) -> None:
    if argument == "--worker":
        values = write_checkpoint("dist_sync", "adam", Path("job.ckpt"))
        Path(f"{os.environ['DMLC_WORKER_ID']}.json").write_text(json.dumps(values))
        return
    folder = Path(argument).resolve()
    (folder / "local").mkdir(parents=True)
    print(f"writing with {Path(kvstore.__file__).parent}")
    expected = {name: write_checkpoint("local", name, folder / "local" / f"{name}.ckpt") for name in OPTIMIZERS}
    expected["device"] = write_checkpoint("device", "sgd", folder / "device.ckpt")
    expected["job"] = write_job(folder)
    (folder / "expected.json").write_text(json.dumps(expected) + "\n")
    write_journal(folder / "journal.json")


if __name__ == "__main__":
    main(sys.argv[1])
