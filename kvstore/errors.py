"""Every error this project raises. Nothing else leaves its public calls on purpose.

All are names of `kvstore` too: ``except kvstore.PeerLostError``. Their traceback ends at the user's line; under
KVSTORE_LOG=debug it goes on to where they come from (`public`).

An error carries its facts as attributes (``error.key``, ``error.rank``, ...) beside the text. Facts are numbers and
strings only, so an error crosses the wire as (class name, text, facts): see `to_wire`.

An error with a `round` says that this round is void on all ranks: its gradients are discarded, and so are the
residuals. Catch it on every rank, skip the step, and go on with the next one. There is one exception: if a push failed
midway, as when memory ran out, the chunks that were already sent are applied. All ranks still see the same value.
"""

from __future__ import annotations

import difflib
import functools
import logging
from collections.abc import Callable, Iterable, Mapping
from types import TracebackType
from typing import Any, TypeAlias, TypeVar, cast

Fact: TypeAlias = str | int | float | None
log = logging.getLogger("kvstore")
OURS = ("kvstore", "contextlib", "threading")  # packages whose stack frames `public` removes from tracebacks
C = TypeVar("C", bound=Callable[..., Any])


class KVStoreError(Exception):
    """Base of all. A fact that was not given reads as None, so `error.rank` may always be asked for."""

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
        """Return a copy with `more` facts and no traceback. Raising one object repeatedly would grow its traceback."""
        return from_wire(type(self).__name__, self.text, self.facts | more)

    def __reduce__(self) -> tuple[object, ...]:
        return (from_wire, (type(self).__name__, self.text, self.facts))


class ConfigError(KVStoreError, ValueError):
    """A setting is missing, malformed or contradicts another one."""


class ParameterError(ConfigError):
    """One parameter is wrong: `parameter`, what was `given`, what is `allowed`."""


class UnknownNameError(ConfigError):
    """Nobody registered this name; the text lists the known ones, nearest first."""


class MismatchError(ConfigError):
    """The ranks of one job gave different values for the same setting."""


class AddressError(ConfigError):
    """An address cannot be used; the text says what to set instead."""


class NotSupportedError(KVStoreError, NotImplementedError):
    """The call exists, but not on this kind of store; the text names what to use."""


class KeyNotInitializedError(KVStoreError, LookupError):
    """A push or pull of a key for which this worker has not called init or broadcast."""


class KeyExistsError(KVStoreError, ValueError):
    """A second init of a key; the stored value is unchanged."""


class ArrayError(KVStoreError, ValueError):
    """An array does not have the key's shape or dtype, or a dtype that can be stored."""


class NonFiniteError(KVStoreError, ArithmeticError):
    """A gradient holds NaN or infinity: `key`, `rank`, `count`. No value was changed; see `round` above."""


class CheckpointError(KVStoreError):
    """A saved file is damaged, foreign or does not fit; the current state is unchanged."""


class PayloadError(KVStoreError, ValueError):
    """Encoded bytes break their codec's format or limits."""


class ProtocolError(KVStoreError):
    """A message breaks the wire format or its limits."""


class ServerError(KVStoreError, RuntimeError):
    """Something failed on a server, which goes on serving."""


class JoinError(KVStoreError):
    """The job did not come together in time, or refused this process."""


class PeerLostError(KVStoreError, ConnectionError):
    """A process of the job died: `role`, `rank`, `age` (seconds since it was last heard of)."""


class PeerLeftError(KVStoreError):
    """A process left the job by `close` while others still wait for it: `rank`, `rounds`."""


class OperationTimeoutError(KVStoreError, TimeoutError):
    """An operation did not finish within its deadline; the text names what is missing."""


class ClosedError(KVStoreError):
    """The store was closed, or this process inherited it through fork."""


_BY_NAME: Mapping[str, type[KVStoreError]] = {
    name: value for name, value in list(vars().items()) if isinstance(value, type) and issubclass(value, KVStoreError)
}


def to_wire(error: BaseException) -> tuple[str, str, dict[str, Fact]]:
    """Return (class name, text, facts); a foreign exception travels as ServerError."""
    if isinstance(error, KVStoreError):
        return type(error).__name__, error.text, dict(error.facts)
    return ServerError.__name__, f"{type(error).__name__}: {error}", {}


def from_wire(name: str, text: str, facts: Mapping[str, Fact]) -> KVStoreError:
    """Rebuild an error; a class name outside this file becomes ServerError."""
    return _BY_NAME.get(name, ServerError)(text, **facts)


def nearest_first(name: str, known: Iterable[str]) -> list[str]:
    """Sort `known` by likeness to `name`, for messages about misspelt names; 'lr' is like 'learning_rate'."""

    def unlike(candidate: str) -> float:
        initials = "".join(word[:1] for word in candidate.lower().split("_"))
        alike = difflib.SequenceMatcher(None, name.lower(), candidate.lower()).ratio()
        return -1.0 if name.lower() == initials else -alike

    return sorted(known, key=lambda candidate: (unlike(candidate), candidate))


def public(call: C) -> C:
    """Let KVStoreErrors and Ctrl-C leave `call` without our own frames; KVSTORE_LOG=debug shows all.

    Other errors keep theirs.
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
