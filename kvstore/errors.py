"""The exceptions that gradkv raises.

All are also available from `kvstore`: ``except kvstore.PeerLostError``. Tracebacks of a store's calls end at the
caller's line. Set KVSTORE_LOG=debug to include the internal frames.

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
from typing import Any, cast

type Fact = str | int | float | None
log = logging.getLogger("kvstore")
INTERNAL_PACKAGES = ("kvstore", "contextlib", "threading")
"""The packages whose stack frames `public` removes from tracebacks."""


class KVStoreError(Exception):
    """The base class of all errors. Details that do not apply are None, so `error.rank` can always be read.

    Args:
        text: The message.
        **facts: The details, as numbers and strings, which can be read as attributes. The common ones are `key`, the
            `rank` of the process concerned, and the number of the `round` that was aborted on all ranks.

    Example:
        import numpy as np
        import kvstore

        kv = kvstore.create("device")
        kv.set_gradient_compression("auto")
        kv.init("w", np.zeros(2, np.float32))
        try:
            kv.pushpull("w", [1.0, np.inf])
        except kvstore.KVStoreError as error:
            print(type(error).__name__, error.key)  # NonFiniteError w
    """

    key: str | int | None
    rank: int | None
    round: int | None

    def __init__(self, text: str, /, **facts: Fact) -> None:
        """Keep the message as `text`, and the keyword arguments as the dict `facts`."""
        super().__init__(text)
        self.text = text
        self.facts = facts

    def __getattr__(self, name: str) -> Any:
        """Return the detail `name` from `facts`, or None if there is none. Private names raise AttributeError.

        Real attributes are looked up first, so facts from a hostile peer cannot override them.
        """
        if name.startswith("_") or name == "facts":
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        return self.facts.get(name)

    def fresh(self, **more: Fact) -> KVStoreError:
        """Return a copy of this error without a traceback, which would grow if one object were raised repeatedly.

        Args:
            **more: Details to add to the copy, or to replace in it.
        """
        return from_wire(type(self).__name__, self.text, self.facts | more)

    def __reduce__(self) -> tuple[object, ...]:
        """Pickle the error as its class name, message and details, from which `from_wire` rebuilds it."""
        return (from_wire, (type(self).__name__, self.text, self.facts))


class ConfigError(KVStoreError, ValueError):
    """A setting is missing, malformed or contradicts another one.

    Example:
        import kvstore

        try:
            kvstore.create("local").set_learning_rate(0.1)
        except kvstore.ConfigError as error:
            print(error)  # no optimizer is set
    """


class ParameterError(ConfigError):
    """A parameter is invalid. The details are `parameter` (its name), `given` and `allowed`.

    Example:
        import kvstore

        try:
            kvstore.create("local").set_optimizer("sgd", learning_rate=-1)
        except kvstore.ParameterError as error:
            print(error.parameter, error.given, error.allowed)
    """


class UnknownNameError(ConfigError):
    """A name is not registered. The message lists the available names, closest match first.

    Example:
        import kvstore

        try:
            kvstore.create("dist_synch")
        except kvstore.UnknownNameError as error:
            print(error.name)  # dist_synch
    """


class MismatchError(ConfigError):
    """The ranks of a job passed different values for the same setting.

    Example:
        # gradkv launch -n 2 -- python example.py
        import kvstore

        kv = kvstore.create("dist_sync")
        try:
            kv.set_gradient_compression("fp16" if kv.rank == 0 else "bf16")
        except kvstore.MismatchError as error:
            print(error)  # on both ranks
    """


class AddressError(ConfigError):
    """A network address cannot be used. The message says what to set instead.

    Example:
        # gradkv launch -n 1 -- python example.py
        import sys
        import kvstore

        try:
            kv = kvstore.create("dist_sync")
        except kvstore.AddressError as error:
            sys.exit(f"check this machine's network settings: {error}")
    """


class NotSupportedError(KVStoreError, NotImplementedError):
    """This kind of store does not support the call. The message names an alternative.

    Example:
        import kvstore

        try:
            kvstore.create("local").set_gradient_compression("auto")
        except kvstore.NotSupportedError as error:
            print(error)  # a 'local' store does not compress
    """


class KeyNotInitializedError(KVStoreError, LookupError):
    """A key was pushed or pulled before this worker called `init` or `broadcast` for it.

    Example:
        import kvstore

        try:
            kvstore.create("local").pull("w")
        except kvstore.KeyNotInitializedError as error:
            print(error.key)  # w
    """


class KeyExistsError(KVStoreError, ValueError):
    """A key was initialized twice. The stored value is unchanged.

    Example:
        import kvstore

        kv = kvstore.create("local")
        kv.init("w", [1.0])
        try:
            kv.init("w", [2.0])
        except kvstore.KeyExistsError:
            print(kv.broadcast("w", [2.0]))  # overwrites the key
    """


class ArrayError(KVStoreError, ValueError):
    """An array does not match the key's shape or dtype, or has an unsupported dtype.

    Example:
        import numpy as np
        import kvstore

        kv = kvstore.create("local")
        kv.init("w", np.zeros(3, np.float32))
        try:
            kv.push("w", np.zeros(3, np.float64))
        except kvstore.ArrayError as error:
            print(error)
    """


class NonFiniteError(KVStoreError, ArithmeticError):
    """A gradient contains NaN or infinity, and no value was changed.

    The details are `key`, `rank` and `count`, and on a distributed store the aborted `round`.

    Example:
        import numpy as np
        import kvstore

        kv = kvstore.create("device")
        kv.set_gradient_compression("fp16")
        kv.init("w", np.zeros(2, np.float32))
        for gradient in ([np.nan, 1.0], [1.0, 1.0]):
            try:
                print(kv.pushpull("w", gradient))
            except kvstore.NonFiniteError as error:
                print(f"skipping a step: {error.count} elements of {error.key!r} are not finite")
    """


class CheckpointError(KVStoreError):
    """A checkpoint cannot be written or read, or does not match the store. The current state is unchanged.

    Example:
        import kvstore

        kv = kvstore.create("local")
        try:
            kv.load("missing.ckpt")
        except kvstore.CheckpointError as error:
            print(f"starting from scratch: {error}")
    """


class PayloadError(KVStoreError, ValueError):
    """A compressed payload violates its codec's format or limits.

    Example:
        import kvstore
        from kvstore.compression.codec import Context, Payload
        from kvstore.compression.payloads import payload_bytes

        try:
            payload_bytes(Payload(b"abc"), 4, Context("w", n=4))
        except kvstore.PayloadError as error:
            print(error)  # the payload has 3 bytes
    """


class ProtocolError(KVStoreError):
    """A message violates the wire format or its limits.

    Example:
        # gradkv launch -n 1 -- python example.py
        import sys
        import kvstore

        try:
            kvstore.create("dist_sync").barrier()
        except kvstore.ProtocolError as error:
            sys.exit(f"received an invalid message: {error}")
    """


class ServerError(KVStoreError, RuntimeError):
    """An operation failed on a server, or an optimizer returned an invalid result. The server keeps running.

    Example:
        import kvstore
        from kvstore.optimizer import Optimizer, register_optimizer

        @register_optimizer("broken")
        class Broken(Optimizer):
            def create_state(self, n, dtype):
                return {}

            def update(self, key, shape, offset, value, grad, state, step):
                return None  # must be a new array

        kv = kvstore.create("local")
        kv.init("w", [1.0])
        kv.set_optimizer("broken")
        try:
            kv.pushpull("w", [1.0])
        except kvstore.ServerError as error:
            print(error)
    """


class JoinError(KVStoreError):
    """Not all processes joined the job in time, or the job rejected this process.

    Example:
        # gradkv launch -n 1 -- python example.py
        import kvstore

        kv = kvstore.create("dist_sync")
        try:
            kvstore.create("dist_sync")
        except kvstore.JoinError as error:
            print(error)  # a worker has one store per job
    """


class PeerLostError(KVStoreError, ConnectionError):
    """A process of the job died.

    The details are its `role`, its `rank`, and `age`, the seconds since its last heartbeat.

    Example:
        # gradkv launch -n 2 -- python example.py
        import sys
        import kvstore

        kv = kvstore.create("dist_sync")
        try:
            kv.barrier()
        except kvstore.PeerLostError as error:
            sys.exit(f"{error.role} {error.rank} has died")
    """


class PeerLeftError(KVStoreError):
    """A process left the job with `close` while others were still waiting for it.

    The details are `rank` and `rounds`.

    Example:
        # gradkv launch -n 2 -- python example.py
        import kvstore

        with kvstore.create("dist_sync") as kv:
            if kv.rank == 0:
                try:
                    kv.barrier()
                except kvstore.PeerLeftError as error:
                    print(error.rank)  # 1, which closed its store without calling barrier
    """


class OperationTimeoutError(KVStoreError, TimeoutError):
    """An operation did not complete within its timeout. The message names what it was waiting for.

    Example:
        # gradkv launch -n 2 -- python example.py
        import time
        import kvstore

        kv = kvstore.create("dist_sync")
        kv.init("w", [0.0])
        time.sleep(0.3 * kv.rank)  # rank 1 is a straggler
        handle = kv.pushpull_async("w", [1.0])
        try:
            handle.wait(timeout=0.05)
        except kvstore.OperationTimeoutError:
            print(handle.wait())  # the call is still running
    """


class ClosedError(KVStoreError):
    """The store was closed, or this process inherited it through fork.

    Example:
        import kvstore

        with kvstore.create("local") as kv:
            kv.init("w", [1.0])
        try:
            kv.pull("w")
        except kvstore.ClosedError as error:
            print(error)  # this 'local' store is closed
    """


_BY_NAME: Mapping[str, type[KVStoreError]] = {
    name: value for name, value in list(vars().items()) if isinstance(value, type) and issubclass(value, KVStoreError)
}


def is_aborted(error: Exception | None) -> bool:
    """Return whether `error` reports a round that was aborted on all ranks, so that training may continue.

    That is any `KVStoreError` that has the detail `round`.
    """
    return isinstance(error, KVStoreError) and error.round is not None


def to_wire(error: BaseException) -> tuple[str, str, dict[str, Fact]]:
    """Convert an exception to plain data that can be sent to another process.

    Args:
        error: The exception. One that is not a `KVStoreError` is sent as a `ServerError` that names its type.

    Returns:
        The class name, the message and the details, which `from_wire` takes.
    """
    if isinstance(error, KVStoreError):
        return type(error).__name__, error.text, dict(error.facts)
    return ServerError.__name__, f"{type(error).__name__}: {error}", {}


def from_wire(name: str, text: str, facts: Mapping[str, Fact]) -> KVStoreError:
    """Rebuild an error from the result of `to_wire`.

    Args:
        name: The name of the error's class. An unknown name gives a `ServerError`.
        text: The message.
        facts: The details, by name.

    Returns:
        The error, which is not raised.
    """
    return _BY_NAME.get(name, ServerError)(text, **facts)


def nearest_first(name: str, known: Iterable[str]) -> list[str]:
    """Sort names by their similarity to a misspelled name, for an error message.

    Args:
        name: The misspelled name. Case is ignored, and initials count as a match, so 'lr' finds 'learning_rate'.
        known: The valid names.

    Returns:
        All of `known`, the most similar name first.
    """

    def unlike(candidate: str) -> float:
        """Return a sort key from -1 to 0, which is lowest if `candidate` equals `name` or has it as initials."""
        initials = "".join(word[:1] for word in candidate.lower().split("_"))
        similarity = difflib.SequenceMatcher(None, name.lower(), candidate.lower()).ratio()
        return -1.0 if name.lower() == initials else -similarity

    return sorted(known, key=lambda candidate: (unlike(candidate), candidate))


def listed_ranks(ranks: Sequence[int], most: int = 10) -> str:
    """Return '0, 2, 3' for a message, or '0, 2 and 5 more' if there are more than `most`."""
    shown = ", ".join(map(str, ranks[:most]))
    if len(ranks) <= most:
        return shown
    return f"{shown} and {len(ranks) - most} more"


def public[C: Callable[..., Any]](call: C) -> C:
    """Wrap a function so that tracebacks of `KVStoreError` and KeyboardInterrupt omit gradkv's internal frames.

    KVSTORE_LOG=debug keeps all frames. Other exceptions are not affected.

    Args:
        call: The function or method to wrap.

    Returns:
        The wrapper, which has the same signature.
    """

    @functools.wraps(call)
    def checked(*args: Any, **kwargs: Any) -> Any:
        """Call the function, and strip internal frames from a KVStoreError or KeyboardInterrupt unless debugging."""
        try:
            return call(*args, **kwargs)
        except (KVStoreError, KeyboardInterrupt) as error:
            if not log.isEnabledFor(logging.DEBUG):
                error.__traceback__ = _without_internal_frames(error.__traceback__)
            raise  # With a bare `raise`, Python adds no frame.

    return cast(C, checked)


def _without_internal_frames(trace: TracebackType | None) -> TracebackType | None:
    """Return a copy of the traceback without the frames of `INTERNAL_PACKAGES`. A user's own frames remain."""
    if trace is None:
        return None
    rest = _without_internal_frames(trace.tb_next)
    if trace.tb_frame.f_globals.get("__name__", "").partition(".")[0] in INTERNAL_PACKAGES:
        return rest
    return TracebackType(rest, trace.tb_frame, trace.tb_lasti, trace.tb_lineno)
