"""Lets a leader, in the middle of a call of its worker, have a function run in every process of its replica.

Only the worker knows when it needs the shards of a parameter, or the followers' state for a checkpoint. The followers
wait in an all-gather for the outcome of each call anyway, so a request takes the place of that outcome.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import msgspec

from kvstore.bindings.torch.local_steps.replica.group import Replica

_TOPIC = "a call of LocalSteps"


class _Request(msgspec.Struct):
    """The name and arguments of a function that the leader asks all processes to run."""

    name: str
    arguments: list[object]


class _Message(msgspec.Struct):
    """One process's contribution to the all-gather: either a request from the leader, or its outcome of the call."""

    request: _Request | None = None
    outcome: object = None


class LeaderRequests:
    """A table of named functions that the leader can run in all processes of its replica during a call.

    Attributes:
        are_served: Whether the followers are waiting for this process's call, so that it may use `run`.
    """

    def __init__(self, replica: Replica) -> None:
        """Start with no functions, and outside of a call. Nothing is communicated."""
        self.are_served = False
        self._replica = replica
        self._functions: dict[str, Callable[..., object]] = {}

    def add(self, name: str, function: Callable[..., object]) -> None:
        """Register `function` under `name`. Every process must add its own function under the same name.

        Arguments and results must be serializable as JSON.
        """
        self._functions[name] = function

    def remove(self, name: str) -> None:
        """Unregister the function `name` in this process. Raises `KeyError` if there is none."""
        del self._functions[name]

    def clear(self) -> None:
        """Unregister all functions in this process."""
        self._functions.clear()

    @contextmanager
    def during_call(self) -> Iterator[None]:
        """Set `are_served` while a call of the worker runs. `exchange_outcomes` must follow, also after an error."""
        self.are_served = True
        try:
            yield
        finally:
            self.are_served = False

    def run(self, name: str, *arguments: object) -> list[Any]:
        """Run the function `name` in all processes, and return their results by position. Only the leader calls this.

        It raises if the function fails in any process.
        """
        assert self.are_served, "no follower would answer"
        request = _Request(name, list(arguments))

        # The followers wait in `exchange_outcomes`, whose all-gather delivers this request to them.
        self._replica.all_gather(_Message(request=request), _TOPIC)
        return self._execute(request)

    def exchange_outcomes(self, own: object) -> list[object]:
        """Gather and return every process's outcome of a call, as JSON data.

        Until the leader sends its outcome, a follower runs the leader's requests here.
        """
        while True:
            messages: list[_Message] = list(self._replica.all_gather(_Message(outcome=own), _TOPIC, _Message).values())

            # The first message is the leader's.
            request = messages[0].request
            if request is None:
                return [message.outcome for message in messages]

            with suppress(Exception):  # The leader gets the error too, and decides whether its call fails.
                self._execute(request)

    def _execute(self, request: _Request) -> list[Any]:
        """Run the request's function in this process, and return the results of all processes, which all call this."""
        return self._replica.run_on_all_ranks(partial(self._functions[request.name], *request.arguments))
