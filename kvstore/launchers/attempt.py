"""Gives the processes of one torchrun attempt a common name, under which they find no keys of an earlier attempt.

torchrun's store outlives a restart, and no variable identifies the attempt: each agent counts only the restarts that
its own workers caused. So rank 0 draws a random name. To distinguish it from an old name, every other rank takes a
ticket from a counter in the store, and rank 0 publishes the name together with the last ticket that it has seen. Only a
live rank 0 can have seen a new ticket. This needs no collective, so it also works if some ranks do not take part.
"""

from __future__ import annotations

import atexit
import contextlib
import secrets
import threading
import time
from typing import Any

from kvstore.errors import JoinError

POLL = 0.02
"""The minimum seconds between two reads of the store."""
MAX_POLL_INTERVAL = 1.0
"""The maximum of that interval. Rank 0 slows down while it waits for ranks that may never come."""


def attempt_name(store: Any, topic: str, rank: int, size: int, timeout: float) -> str:
    """Return a random name for this attempt, which rank 0 draws in this call and all ranks share.

    Rank 0 returns at once, and informs the others from a thread. They block until they know the name.

    Args:
        store: A `torch.distributed.Store` with a prefix of its own.
        topic: The name of the user's call, for error messages.
        rank: This process's rank.
        size: The number of ranks.
        timeout: The seconds after which `JoinError` is raised if rank 0 has not called.
    """
    if rank == 0:
        name = secrets.token_hex(8)
        if size > 1:
            _Announcer(store, name, size - 1).start()
        return name

    # A published name belongs to this attempt only if rank 0 had seen this rank's ticket when it published it.
    ticket = store.add("tickets", 1)
    deadline = time.monotonic() + timeout
    while True:
        seen_ticket, name = store.get("name").decode().split() if store.check(["name"]) else ("0", "")
        if int(seen_ticket) >= ticket:
            store.add(f"informed/{name}", 1)
            return name
        if time.monotonic() >= deadline:
            raise JoinError(
                f"rank 0 did not call {topic} within {timeout:g} s: call it in every process. KVSTORE_JOIN_TIMEOUT "
                "allows more time"
            )
        time.sleep(POLL)


class _Announcer(threading.Thread):
    """Rank 0's thread that publishes the attempt's name again after each new ticket.

    It ends when `others` ranks know the name, or when the process exits.
    """

    def __init__(self, store: Any, name: str, others: int) -> None:
        """Prepare the daemon thread without starting it, and register `_end` to stop it at the interpreter's exit."""
        super().__init__(name="gradkv-attempt", daemon=True)
        # A store serves one call at a time, and the main thread may block in it. Older PyTorch cannot clone one.
        self._store = store.clone() if hasattr(store, "clone") else store
        self._attempt = name
        self._others = others
        self._exiting = threading.Event()

        # A thread that returns from PyTorch during the interpreter's exit aborts the process, so end it before that.
        atexit.register(self._end)

    def run(self) -> None:
        """Poll the store ever more slowly, and publish the name with each new ticket, until all ranks know it."""
        store = self._store
        seen_ticket = 0
        began = time.monotonic()
        del self._store  # The store is then closed when the thread ends.

        with contextlib.suppress(RuntimeError):  # The store is gone, which the other ranks notice themselves.
            # Adding 0 reads a counter. The pause between polls grows to a twentieth of the time waited so far.
            while store.add(f"informed/{self._attempt}", 0) < self._others:
                if (tickets := store.add("tickets", 0)) > seen_ticket:
                    seen_ticket = tickets
                    store.set("name", f"{seen_ticket} {self._attempt}")
                if self._exiting.wait(min(max(POLL, (time.monotonic() - began) / 20), MAX_POLL_INTERVAL)):
                    return

    def _end(self) -> None:
        """Tell the thread to stop, and wait briefly for it. Called at the interpreter's exit."""
        self._exiting.set()
        self.join(MAX_POLL_INTERVAL)
