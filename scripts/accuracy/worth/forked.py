"""Calls functions in forked processes, which inherit the imports and leave the parent's model untrained."""

from __future__ import annotations

import multiprocessing
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from multiprocessing.connection import Connection, wait
from typing import Any

import torch


def in_processes(functions: Sequence[Callable[[], dict[str, Any]]]) -> list[dict[str, Any]]:
    """Return each function's result. If one fails, the others are killed, since they would wait for it."""
    context = multiprocessing.get_context("fork")
    with ExitStack() as stack:
        readers = []
        for function in functions:
            reader, writer = context.Pipe(duplex=False)
            readers.append(stack.enter_context(reader))
            with writer:
                process = context.Process(target=_send_result, args=(function, writer))
                process.start()
            stack.callback(process.join)
            stack.callback(process.kill)

        results: dict[Connection, dict[str, Any]] = {}
        while pending := [reader for reader in readers if reader not in results]:
            ready = wait(pending)
            try:
                results |= {reader: reader.recv() for reader in pending if reader in ready}
            except EOFError:
                raise SystemExit("a training process failed: see its error above") from None
        return [results[reader] for reader in readers]


def _send_result(function: Callable[[], dict[str, Any]], writer: Connection) -> None:
    # PyTorch replaces an inherited thread pool on its first use, and aborts if two threads do so at once.
    torch.set_num_threads(torch.get_num_threads())
    writer.send(function())
