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
    name: str
    arguments: list[Any]


class _Message(msgspec.Struct):
    """It has either a request, from the leader, or a process's outcome."""

    request: _Request | None = None
    outcome: Any = None


class Requests:
    """`are_served`: whether the followers are waiting for this process's call, so that it may use `run`."""

    def __init__(self, replica: Replica) -> None:
        self.are_served = False
        self._replica = replica
        self._functions: dict[str, Callable[..., Any]] = {}

    def add(self, name: str, function: Callable[..., Any]) -> None:
        """Every process adds its own function under the same name. Arguments and results must fit JSON."""
        self._functions[name] = function

    def remove(self, name: str) -> None:
        del self._functions[name]

    def clear(self) -> None:
        self._functions.clear()

    @contextmanager
    def during_call(self) -> Iterator[None]:
        """Enclose a call of the worker. `exchange_outcomes` has to follow, also after an error."""
        self.are_served = True
        try:
            yield
        finally:
            self.are_served = False

    def run(self, name: str, *arguments: Any) -> list[Any]:
        """In the leader: return the function's results in all processes, by position. Raises if it fails in one."""
        assert self.are_served, "no follower would answer"
        request = _Request(name, list(arguments))
        self._replica.all_gather(_Message(request=request), _TOPIC)
        return self._execute(request)

    def exchange_outcomes(self, own: Any) -> list[Any]:
        """Return every process's outcome of a call, as JSON data. Until the leader has one, answer its requests."""
        while True:
            messages: list[_Message] = list(self._replica.all_gather(_Message(outcome=own), _TOPIC, _Message).values())
            request = messages[0].request
            if request is None:
                return [message.outcome for message in messages]
            with suppress(Exception):  # the leader gets the error too, and decides whether its call fails
                self._execute(request)

    def _execute(self, request: _Request) -> list[Any]:
        return self._replica.run_on_all_ranks(partial(self._functions[request.name], *request.arguments))
