"""Lets the forked workers of PyTorch's `DataLoader` outlive a SIGTERM that goes to all processes of a job.

A checkpoint may need one or two more steps, and so their batches. PyTorch installs its handler in C as such a worker
starts, and has no public way to change that.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time

_MODULE, _FUNCTION = "torch.utils.data._utils.signal_handling", "_set_worker_signal_handlers"
_POLL = 0.05


def outlive_parent_if_loader(patience: float) -> None:
    """Call it in a process that was just forked. It changes nothing unless that becomes a worker of a `DataLoader`."""
    module = sys.modules.get(_MODULE)
    set_handlers = getattr(module, _FUNCTION, None)
    if set_handlers is None or not hasattr(signal, "sigwaitinfo"):
        return

    def set_handlers_and_wait() -> None:
        set_handlers()
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # only `sigwaitinfo` tells who has sent it
        threading.Thread(target=_wait_for_sigterm, args=(os.getppid(), patience), daemon=True).start()

    setattr(module, _FUNCTION, set_handlers_and_wait)


def _wait_for_sigterm(parent: int, patience: float) -> None:
    sender = signal.sigwaitinfo([signal.SIGTERM]).si_pid
    deadline = time.monotonic() + patience
    while sender != parent:
        if os.getppid() != parent or time.monotonic() >= deadline:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
            signal.raise_signal(signal.SIGTERM)
            return
        again = signal.sigtimedwait([signal.SIGTERM], _POLL)
        if again is not None:
            sender = again.si_pid
    os._exit(0)  # as in PyTorch's handler: the loader itself ends its worker
