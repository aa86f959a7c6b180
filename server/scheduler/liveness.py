"""Finds the dead members of a running job. `process.py` explains the test for a single process.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math

from kvstore.config import Config
from kvstore.errors import PeerLostError
from kvstore.runtime.member import silence_limit
from kvstore.runtime.roster import SlotState
from kvstore.server.scheduler.policy import Policy
from kvstore.server.scheduler.roster import Slot


class FailureDetector:
    """Declares members dead after too long a silence, with a longer limit if the scheduler itself seems cut off.

    It only reports: `Membership` removes the members that it finds dead.
    """

    def __init__(self, config: Config, policy: Policy) -> None:
        self._config = config
        self._policy = policy
        self._cut_off_at = -math.inf

    def find_dead(self, live: list[Slot], now: float) -> list[Slot]:
        """Return the slots among `live` whose processes count as dead at `now`.

        A process must be both unreachable and silent for longer than the limit. If it has not registered with this
        scheduler, silence alone decides. The slots are not changed.

        The limit on silence is `return_timeout` instead of the usual one if all processes have recently fallen silent
        together, in a job that replaces workers.
        """
        # When all processes fall silent together, the scheduler's own link is the likely cause. If rounds continue
        # without the scheduler, it then waits as long as the others wait for it, and leaves them time to reconnect.
        half_timeout = self._config.dead_after / 2
        if self._policy.replaces_workers and all(now - slot.last_seen > half_timeout for slot in live):
            self._cut_off_at = now

        if now - self._cut_off_at < half_timeout:
            limit = self._policy.return_timeout
        else:
            limit = silence_limit(self._config)
        return [slot for slot in live if slot.is_dead(now, limit)]

    def removal_error(self, slot: Slot) -> PeerLostError:
        """Return the error for a process that sends a message although its slot is lost or vacant.

        This builds a `PeerLostError`. For a vacant slot, it says that the worker has left. For a lost one, it gives the
        exit code, or else the length of the silence.
        """
        if slot.state is SlotState.VACANT:
            return PeerLostError(f"worker {slot.rank} has left the job", role=str(slot.role), rank=slot.rank, age=0.0)
        if slot.exit_code is None:
            reason = (
                f"it sent no heartbeat for {slot.silence:.1f} s and was unreachable "
                f"(limit {self._config.dead_after:g} s, KVSTORE_DEAD_AFTER)"
            )
        else:
            reason = f"its launcher saw it exit with code {slot.exit_code}"

        text = f"this process was removed from the job: {slot.role} {slot.rank} was declared dead because {reason}"
        return PeerLostError(text, role=str(slot.role), rank=slot.rank, age=slot.silence)
