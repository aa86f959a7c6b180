"""What the jobs of this folder observe, independently of gradkv's own counters."""

import contextlib
import logging
import os
import socket
import stat
import struct
import sys

import torch
import torch.distributed as dist

from tests.bindings.frameworks.indexed_cpu import allow_indexed_cpu
from tests.bindings.frameworks.scenarios import run_scenarios

allow_indexed_cpu()

BYTES_SENT = 200
"""The offset of `tcpi_bytes_sent` and `tcpi_bytes_retrans` in Linux's `struct tcp_info`. `tcpi_bytes_acked` lags."""


def bytes_sent():
    """What this process has sent over each TCP connection that is open."""
    counts = {}
    for number in map(int, os.listdir("/proc/self/fd")):  # noqa: PTH208
        with contextlib.suppress(OSError):  # it is closed by now, or no TCP connection
            if stat.S_ISSOCK(os.fstat(number).st_mode):
                with socket.fromfd(number, socket.AF_INET, socket.SOCK_STREAM) as copy:
                    info = copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
                    sent, repeated = struct.unpack_from("QQ", info, BYTES_SENT)
                    counts[copy.getsockname(), copy.getpeername()] = sent - repeated
    return counts


def sent_since(before):
    return sum(count - before.get(connection, 0) for connection, count in bytes_sent().items())


def collectives():
    """The number of collectives so far in the group of all processes."""
    return dist.group.WORLD._get_sequence_number_for_group()


def weights(model):
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()])


def same_on_all_ranks(tensor):
    found = [torch.empty_like(tensor) for _ in range(dist.get_world_size())]
    dist.all_gather(found, tensor)
    return all(torch.equal(other, tensor) for other in found)


@contextlib.contextmanager
def warnings_logged():
    messages, handler = [], logging.Handler(logging.INFO)
    handler.emit = lambda record: messages.append(record.getMessage())
    logging.getLogger("kvstore").addHandler(handler)
    try:
        yield messages
    finally:
        logging.getLogger("kvstore").removeHandler(handler)


def is_observed(optimizer):
    """Whether `LocalSteps` has been given this optimizer, in a process that is a worker."""
    return bool(optimizer._optimizer_step_pre_hooks)


def add_callbacks(trainer, callbacks):
    """Add callbacks or their classes in this order. Ours are attached."""
    for callback in callbacks:
        if isinstance(callback, type):
            callback = callback()
        if hasattr(callback, "attach"):
            callback.attach(trainer)
        else:
            trainer.add_callback(callback)


def run_checks(namespace):
    """Run the scenarios in the job's folder."""
    os.environ["KVSTORE_TRANSPORT"] = "tcp"
    os.chdir(sys.argv[1])
    run_scenarios(namespace)
