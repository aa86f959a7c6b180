"""Checks, within a program of the Lightning guide, that it sends far less than DDP would and logs that."""

import os
from pathlib import Path

from lightning.pytorch.strategies.launchers import subprocess_script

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
        assert 0 < traffic < 2 * 4 * sum(weight.numel() for weight in model.parameters()) * trainer.global_step / 8
