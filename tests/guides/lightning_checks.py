"""Checks, within a program of the Lightning guide, that it sends far less than DDP would and logs that."""

import os
from pathlib import Path

from lightning.pytorch.strategies.launchers import subprocess_script

from kvstore.bindings.lightning import LocalStepsCallback
from tests.bindings.lightning.wire import tcp_bytes


def prepare(python):
    """Use TCP, whose bytes the kernel counts, and make Lightning start the other rank with the command `python` too."""
    os.environ["KVSTORE_TRANSPORT"] = "tcp"
    command = subprocess_script._basic_subprocess_cmd
    subprocess_script._basic_subprocess_cmd = lambda: python + command()[1:]


def check_traffic_and_logs(trainer, model):
    traffic = tcp_bytes()
    trainer.strategy.barrier()
    if trainer.is_global_zero:
        logs = b"".join(path.read_bytes() for path in Path().glob("lightning_logs/*/*") if path.is_file())
        assert b"gradkv/compression_ratio" in logs
    else:
        # DDP sends and receives a float32 gradient in every step. The traffic includes the initial broadcast.
        # Local steps give so small a model four bits instead of two, which adds half a byte per weight to each round.
        weights = sum(weight.numel() for weight in model.parameters())
        rounds = 7 if any(isinstance(callback, LocalStepsCallback) for callback in trainer.callbacks) else 0
        assert 0 < traffic - rounds * weights / 2 < 2 * 4 * weights * trainer.global_step / 8
