"""The exceptions that gradkv raises.

All are also available from `kvstore`: ``except kvstore.PeerLostError``. Their tracebacks end at the caller's line. Set
KVSTORE_LOG=debug to include the internal frames.

Besides its message, an error has its details as attributes (``error.key``, ``error.rank``, ...). These are numbers and
strings only, so errors can be sent between processes: see `to_wire`.

An error with a `round` means that this round was aborted on all ranks: its gradients and the residuals are discarded.
Catch it on every rank, skip the step, and continue with the next one. There is one exception: if a push failed midway,
for example because memory ran out, the chunks that were already sent are applied. All ranks still see the same value.
"""

from __future__ import annotations

import difflib
import functools
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import TracebackType
from typing import Any, TypeAlias, TypeVar, cast

Fact: TypeAlias = str | int | float | None
log = logging.getLogger("kvstore")
OURS = ("kvstore", "contextlib", "threading")  # packages whose stack frames `public` removes from tracebacks
C = TypeVar("C", bound=Callable[..., Any])


class KVStoreError(Exception):
    """The base class of all errors. Details that do not apply are None, so `error.rank` can always be read."""

    key: str | int | None
    rank: int | None
    round: int | None

    def __init__(self, text: str, /, **facts: Fact) -> None:
        super().__init__(text)
        self.text = text
        self.facts = facts

    def __getattr__(self, name: str) -> Any:
        """Return a fact. Real attributes are looked up first, so facts from a hostile peer cannot override them."""
        if name.startswith("_") or name == "facts":
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        return self.facts.get(name)

    def fresh(self, **more: Fact) -> KVStoreError:
        """Return a copy with `more` details and no traceback, which would grow if one object were raised repeatedly."""
        return from_wire(type(self).__name__, self.text, self.facts | more)

    def __reduce__(self) -> tuple[object, ...]:
        return (from_wire, (type(self).__name__, self.text, self.facts))


class ConfigError(KVStoreError, ValueError):
    """A setting is missing, malformed or contradicts another one."""


class ParameterError(ConfigError):
    """A parameter is invalid. Attributes: `parameter` (its name), `given` and `allowed`."""


class UnknownNameError(ConfigError):
    """A name is not registered. The message lists the available names, closest match first."""


class MismatchError(ConfigError):
    """The ranks of a job passed different values for the same setting."""


class AddressError(ConfigError):
    """An address cannot be used. The message says what to set instead."""


class NotSupportedError(KVStoreError, NotImplementedError):
    """This kind of store does not support the call. The message names an alternative."""


class KeyNotInitializedError(KVStoreError, LookupError):
    """A key was pushed or pulled before this worker called `init` or `broadcast` for it."""


class KeyExistsError(KVStoreError, ValueError):
    """A key was initialized twice. The stored value is unchanged."""


class ArrayError(KVStoreError, ValueError):
    """An array does not match the key's shape or dtype, or has an unsupported dtype."""


class NonFiniteError(KVStoreError, ArithmeticError):
    """A gradient contains NaN or infinity, and no value was changed. Attributes: `key`, `rank`, `count`, `round`."""


class CheckpointError(KVStoreError):
    """A checkpoint is corrupt, has an unknown format or does not match the store. The current state is unchanged."""


class PayloadError(KVStoreError, ValueError):
    """A compressed payload violates its codec's format or limits."""


class ProtocolError(KVStoreError):
    """A message violates the wire format or its limits."""


class ServerError(KVStoreError, RuntimeError):
    """An operation failed on a server. The server keeps running."""


class JoinError(KVStoreError):
    """Not all processes joined the job in time, or the job rejected this process."""


class PeerLostError(KVStoreError, ConnectionError):
    """A process of the job died. Attributes: `role`, `rank`, `age` (seconds since its last heartbeat)."""


class PeerLeftError(KVStoreError):
    """A process left the job with `close` while others were still waiting for it. Attributes: `rank`, `rounds`."""


class OperationTimeoutError(KVStoreError, TimeoutError):
    """An operation did not complete within its timeout. The message names what it was waiting for."""


class ClosedError(KVStoreError):
    """The store was closed, or this process inherited it through fork."""


_BY_NAME: Mapping[str, type[KVStoreError]] = {
    name: value for name, value in list(vars().items()) if isinstance(value, type) and issubclass(value, KVStoreError)
}


def is_aborted(error: Exception | None) -> bool:
    """Whether all ranks raise this error and discard the same round, so that they may continue with the next step."""
    return isinstance(error, KVStoreError) and error.round is not None


def to_wire(error: BaseException) -> tuple[str, str, dict[str, Fact]]:
    """Return (class name, message, details). Any other type of exception is sent as ServerError."""
    if isinstance(error, KVStoreError):
        return type(error).__name__, error.text, dict(error.facts)
    return ServerError.__name__, f"{type(error).__name__}: {error}", {}


def from_wire(name: str, text: str, facts: Mapping[str, Fact]) -> KVStoreError:
    """Rebuild an error from the result of `to_wire`. An unknown class name becomes ServerError."""
    return _BY_NAME.get(name, ServerError)(text, **facts)


def nearest_first(name: str, known: Iterable[str]) -> list[str]:
    """Sort `known` by similarity to `name`, for messages about misspelled names; 'lr' is similar to 'learning_rate'."""

    def unlike(candidate: str) -> float:
        initials = "".join(word[:1] for word in candidate.lower().split("_"))
        alike = difflib.SequenceMatcher(None, name.lower(), candidate.lower()).ratio()
        return -1.0 if name.lower() == initials else -alike

    return sorted(known, key=lambda candidate: (unlike(candidate), candidate))


def listed_ranks(ranks: Sequence[int], most: int = 10) -> str:
    """Return '0, 2, 3' for a message, or '0, 2 and 5 more' if there are more than `most`."""
    shown = ", ".join(map(str, ranks[:most]))
    if len(ranks) <= most:
        return shown
    return f"{shown} and {len(ranks) - most} more"


def public(call: C) -> C:
    """Remove internal frames from the tracebacks of KVStoreError and KeyboardInterrupt when they leave `call`.

    KVSTORE_LOG=debug keeps all frames. Other exceptions are not affected.
    """

    @functools.wraps(call)
    def checked(*args: Any, **kwargs: Any) -> Any:
        try:
            return call(*args, **kwargs)
        except (KVStoreError, KeyboardInterrupt) as error:
            if not log.isEnabledFor(logging.DEBUG):
                error.__traceback__ = _foreign(error.__traceback__)
            raise  # without arguments: Python then adds no frame

    return cast(C, checked)


def _foreign(trace: TracebackType | None) -> TracebackType | None:
    """The frames that are not ours, such as those of a user's updater."""
    if trace is None:
        return None
    rest = _foreign(trace.tb_next)
    if trace.tb_frame.f_globals.get("__name__", "").partition(".")[0] in OURS:
        return rest
    return TracebackType(rest, trace.tb_frame, trace.tb_lasti, trace.tb_lineno)
