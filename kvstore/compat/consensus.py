"""The earlier form of `Group.run_on_all_ranks`, which third-party bindings call with `checkpoints.agreement`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

import msgspec
import numpy as np

from kvstore.errors import CheckpointError, MismatchError
from kvstore.shared_types import Failure
from kvstore.values.dtypes import NDArray

Exchange: TypeAlias = Callable[[Any, Exception | None], list[Any]]
"""A collective call of one group. It takes this process's result and error, and raises if another process failed."""


def run_on_all_ranks(action: Callable[[], Any], *exchanges: Exchange) -> list[Any]:
    """Call `action`, and pass its outcome through each exchange in turn. Return the results of the last one.

    An error from one exchange is passed on to the next, so it reaches nested groups. A process raises the first error
    that it sees, which is its own if `action` failed there.
    """
    result = None
    failure = None
    try:
        result = action()
    except Exception as error:
        failure = error

    # A process that has failed still takes part in every exchange, because they are collectives.
    results = [result]
    for exchange in exchanges:
        try:
            results = exchange(result, failure)
        except Exception as error:
            failure = error if failure is None else failure

    if failure is None:
        return results
    try:
        raise failure
    finally:
        del failure  # Its traceback refers to this frame, and that cycle would keep the callers' arrays alive.


def all_gather_exchange(all_gather: Callable[[NDArray], Sequence[NDArray]]) -> Exchange:
    """Return an exchange over an all-gather of bytes. It returns every process's result, which must fit JSON."""

    def exchange(result: Any, error: Exception | None) -> list[Any]:
        """All-gather each process's result or error. Raise the first error, or else return all results."""
        own = msgspec.json.encode([result, None if error is None else Failure.of(error)])
        parts = all_gather(np.frombuffer(own, np.uint8))
        outcomes = [msgspec.json.decode(part.tobytes(), type=tuple[Any, Failure | None]) for part in parts]
        for _, failure in outcomes:
            if failure is not None:
                raise failure.to_error()
        return [result for result, _ in outcomes]

    return exchange


def agreement_exchange(agree: Callable[[str], object], context: str) -> Exchange:
    """Return an exchange that requires the same result in all processes: None, or a string.

    `agree` raises MismatchError unless all pass the same string. That becomes a CheckpointError which begins with
    `context`.
    """

    def exchange(result: Any, error: Exception | None) -> list[Any]:
        """Return `[result]` if all processes have the same result or error text, or else raise CheckpointError."""
        try:
            agree(result or "ok" if error is None else f"failed: {error}")
        except MismatchError as mismatch:
            raise CheckpointError(f"{context}: {mismatch}") from mismatch
        return [result]

    return exchange
