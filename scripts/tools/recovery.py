"""Measures the training time that a killed server costs a Hugging Face model under torchrun.

python scripts/tools/recovery.py --kill-after 45

The cost is the time from the kill until the restarted job has finished the step at which the server was killed.
Variables such as KVSTORE_CHECKPOINT_EVERY apply. Needs `pip install '.[huggingface]'` in a clone.
"""

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import click
import psutil

import kvstore


def train(name: str, kill_after: float, record: Path) -> None:
    """Be a worker. Rank 0 kills the server in the first attempt, and prints the cost in the second."""
    import torch
    from transformers import AutoModelForCausalLM

    from kvstore.bindings.torch import DistributedOptimizer

    torch.set_flush_denormal(True)
    with kvstore.create("dist_sync") as kv:
        model = AutoModelForCausalLM.from_pretrained(name).float().train()
        adam = torch.optim.AdamW(model.parameters(), 5e-5, fused=True)
        optimizer = DistributedOptimizer(adam, model.named_parameters(), kv, {"type": "auto"})
        killed_at, last = map(float, record.read_text().split()) if record.exists() else (0.0, float("inf"))
        first, began = kv.round, time.time()
        while kv.round < last:
            tokens = torch.randint(1000, (2, 64))
            optimizer.zero_grad()
            model(tokens, labels=tokens).loss.backward()
            optimizer.step()
            if kv.rank == 0 and not record.exists() and time.time() > began + kill_after:
                record.write_text(f"{time.time()} {kv.round}")
                for process in psutil.Process().children(recursive=True):
                    if "server" in process.cmdline():
                        process.kill()
        if kv.rank == 0:
            restart, repeated = began - killed_at, time.time() - began
            print(
                f"killed in round {last:.0f}, resumed from round {first}: {restart:.1f} s to restart + "
                f"{repeated:.1f} s to repeat rounds = {restart + repeated:.1f} s"
            )


@click.command(context_settings={"show_default": True})
@click.option("--model", "name", default="EleutherAI/pythia-14m", help="A name on the Hub, or a directory.")
@click.option("--workers", type=click.IntRange(1), default=2)
@click.option("--kill-after", type=click.FloatRange(0), default=45.0, help="Seconds of training before the kill.")
@click.option("--record", type=click.Path(path_type=Path), hidden=True)
def main(name: str, workers: int, kill_after: float, record: Path | None) -> None:
    if record is not None:
        train(name, kill_after, record)
        return
    with tempfile.TemporaryDirectory() as directory:
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"]
        torchrun += ["--nproc-per-node", str(workers), "--max-restarts", "1"]
        worker = [__file__, "--model", name, "--kill-after", str(kill_after), "--record", f"{directory}/killed"]
        environment = {**os.environ, "KVSTORE_CHECKPOINT_DIR": f"{directory}/checkpoints"}
        sys.exit(subprocess.call([*torchrun, *worker], env=environment))


if __name__ == "__main__":
    main()
