"""Warns a script in an elastic job that `num_workers` counts slots: data that is sharded by it stays partly unread."""

from __future__ import annotations

import logging

from kvstore.runtime.member import Member

log = logging.getLogger("kvstore")


class SlotsWarning:
    """One worker warns for the job, once, when code outside this package reads `num_workers`."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._is_due = member.leads and not member.incarnation

    def note_read(self, module: str) -> None:
        if self._is_due and module.partition(".")[0] not in ("kvstore", "gradkv"):
            self._is_due = False
            log.warning(
                "%s reads kv.num_workers, which is the number of slots (--max-workers %d), including vacant ones. If "
                "it shards the data by that number, their shares stay unread: use ElasticSampler. kv.workers lists the "
                "present ranks", "the script" if module == "__main__" else module, self._member.config.max_workers,
            )  # fmt: skip
