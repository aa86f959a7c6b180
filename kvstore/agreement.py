"""Checks that all workers start a training algorithm with the same settings."""

from __future__ import annotations

import json
from collections.abc import Mapping

from kvstore.errors import MismatchError
from kvstore.shared_types import SETTINGS_TOPIC
from kvstore.store import KVStore


def agree_on_settings(kv: KVStore, algorithm: str, settings: Mapping[str, object]) -> None:
    """Compare settings between all workers, in one round trip to the scheduler.

    A replacement worker waits for no other worker: it is compared with the settings that they agreed on.

    Raises:
        MismatchError: names the settings that differ, and each rank's values.
    """
    try:
        if agree := getattr(kv, "agree", None):  # only a store with servers has other workers to wait for
            agree(SETTINGS_TOPIC + algorithm, json.dumps(settings))
    except MismatchError as error:  # on one line, since the ranks' tracebacks interleave in a launcher's output
        raise MismatchError(str(error).replace("\n  ", "; "), **error.facts) from None
