"""How long the first machine takes to store a final model, and `gradkv export` to write it, by the model's size.

    python scripts/bench/overhead/export.py 1 10

The arguments are sizes in GB. One worker saves a file of random bytes, which stands for frozen layers, and uploads it
over loopback TCP. TMPDIR needs room for twice the size. The last column is the time to write and flush as many bytes to
a plain file.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import click
import numpy as np

LAYER_BYTES = 125_000_000
GRADKV = [sys.executable, "-m", "kvstore.server"]


def work(gigabytes: float) -> None:
    """Be the worker, and write the seconds of the upload into the folder in which it runs."""
    import torch

    from kvstore.bindings.torch import LocalSteps

    model = torch.nn.Linear(4, 4)
    local = LocalSteps(model, sync_every=1, optimizer=torch.optim.SGD(model.parameters()))
    saved_at = []

    def save(folder: str) -> None:
        generator = np.random.default_rng(0)
        with Path(folder, "frozen layers").open("wb") as file:
            for _ in range(round(gigabytes * 1e9 / LAYER_BYTES)):
                file.write(generator.bytes(LAYER_BYTES))
            os.fsync(file.fileno())
        saved_at.append(time.perf_counter())

    local.register_export(save)
    local.step()
    local.finish()
    Path("seconds").write_text(str(time.perf_counter() - saved_at[0]))


def seconds_of_plain_write(path: Path, gigabytes: float) -> float:
    layer = np.random.default_rng(0).bytes(LAYER_BYTES)
    began = time.perf_counter()
    with path.open("wb") as file:
        file.writelines([layer] * round(gigabytes * 1e9 / LAYER_BYTES))
        os.fsync(file.fileno())
    return time.perf_counter() - began


@click.command(help=__doc__)
@click.argument("sizes", nargs=-1, required=True, type=click.FloatRange(min=LAYER_BYTES / 1e9))
def main(sizes: tuple[float, ...]) -> None:
    click.echo("| size | files | storing, s/GB | `gradkv export`, s/GB | plain write, s/GB |")
    for size in sizes:
        with tempfile.TemporaryDirectory() as name:
            folder = Path(name)
            launch = [*GRADKV, "launch", "-n", "1", "--dashboard", "off", "--checkpoint-dir", "saved", "--"]
            environment = os.environ | {"KVSTORE_TRANSPORT": "tcp"}
            subprocess.run([*launch, sys.executable, __file__, str(size)], cwd=folder, env=environment, check=True)
            storing = float((folder / "seconds").read_text())
            files = len(list((folder / "saved/gradkv-final").iterdir()))

            began = time.perf_counter()
            subprocess.run([*GRADKV, "export", "saved", "model"], cwd=folder, check=True, stdout=subprocess.DEVNULL)
            exporting = time.perf_counter() - began

            shutil.rmtree(folder / "model")
            plain = seconds_of_plain_write(folder / "plain", size)
        click.echo(f"| {size:g} GB | {files} | {storing / size:.1f} | {exporting / size:.1f} | {plain / size:.1f} |")


if __name__ == "__main__":
    if os.environ.get("DMLC_ROLE") == "worker":
        work(float(sys.argv[1]))
    else:
        main()
