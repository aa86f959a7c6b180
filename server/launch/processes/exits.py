"""Records how a process has exited, on this machine or another, and describes that to users.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import signal
from collections.abc import Sequence
from dataclasses import dataclass

from kvstore.network.messages import ProcessStatus
from kvstore.server.launch.processes.output import ProcessSlot
from kvstore.server.process import SIGNAL_EXIT_BASE
from kvstore.shared_types import Role


@dataclass(frozen=True)
class Exit:
    """The exit of one process. It prints as 'worker 1 exited with code 3' or 'server 0 was killed by SIGKILL'.

    Attributes:
        process: The role and rank of the process.
        code: The exit code, or the negated number of the signal that killed the process.
        node: The connection of a remote worker's `join`. It is empty for a local process.
        ssh_rank: The rank for which ssh started the worker, or None (see `RemoteWorker`).
        join_exits: Whether its `join` exits too, and so cannot start a replacement.
        was_cut_off: Whether its `join` was silent for so long that the worker's connections were dropped.
        is_withdrawal: Whether its `join` is stopping it, usually on a signal. The worker may still run, so the code is
            0.
        vacates: Whether with this withdrawal it leaves an elastic job on purpose, and is not lost.
    """

    process: ProcessSlot
    code: int
    node: str = ""
    ssh_rank: int | None = None
    join_exits: bool = False
    was_cut_off: bool = False
    is_withdrawal: bool = False
    vacates: bool = False

    def __str__(self) -> str:
        """Return the process and how it ended, as in 'worker 1 exited with code 3'."""
        return f"{self.process} {self.cause}"

    @property
    def is_remote(self) -> bool:
        """Whether the process is a remote worker, which a `join` runs."""
        return bool(self.node)

    @property
    def cause(self) -> str:
        """How the process ended, as in 'exited with code 3' or 'was killed by SIGKILL'."""
        if self.code >= 0:
            return f"exited with code {self.code}"
        try:
            name = signal.Signals(-self.code).name
        except ValueError:
            name = f"signal {-self.code}"
        return f"was killed by {name}"


def shell_code(code: int) -> int:
    """Return an exit code as shells show it: 128 + n for a process that signal n has killed."""
    if code < 0:
        return SIGNAL_EXIT_BASE - code
    return code


def describe_loss(slot: ProcessStatus, exits: Sequence[Exit]) -> str:
    """Return 'worker 1 on HOST, which ...', with the cause for which the roster lists this slot as lost.

    The cause comes from the last exit of this rank that explains the loss: its `Exit.cause`, or 'was stopped on its
    machine' after a withdrawal. Without such an exit, it is 'reported an error' if the slot has failed, and otherwise
    'stopped responding'.

    `exits` are all of the job's exits, in order.
    """
    worker = ProcessSlot(Role.WORKER, slot.rank)
    stopped_nodes = set()
    cause = "stopped responding"
    if slot.failed:  # Its exit code may arrive later, or too late.
        cause = "reported an error"

    # The last exit of this rank that explains the loss wins. An exit that follows a withdrawal is only its result.
    for exit in exits:
        if exit.process != worker or exit.vacates:  # After the slot was vacated, the lost worker is a later one.
            continue
        if exit.is_withdrawal:
            stopped_nodes.add(exit.node)
        if exit.node in stopped_nodes:
            cause = "was stopped on its machine"
        elif not exit.is_remote or (exit.code != 0 and not exit.was_cut_off):
            cause = exit.cause

    return f"{worker} on {slot.host or 'an unknown host'}, which {cause}"
