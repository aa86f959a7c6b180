"""Sends gradients through the store while backward still runs, and replaces them by their means."""

from __future__ import annotations

import contextlib
import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any, cast
from weakref import WeakKeyDictionary, WeakMethod

import torch
from kvstore.bindings.torch.communication.store import BindingKeys
from kvstore.bindings.torch.edits.propagation import WeightSync
from kvstore.bindings.torch.internals import (
    after_backward,
    at_end_of_pass,
    backward_pass_id,
    has_changed_since,
    version_of,
)
from kvstore.bindings.torch.model.parameters import Parameters, refused
from kvstore.bindings.torch.sparse.gradients import SparseGradients, scale
from kvstore.errors import ConfigError, KVStoreError, NonFiniteError, is_aborted
from kvstore.piggyback import Piggyback
from kvstore.runtime.handle import Handle, without_frames
from kvstore.runtime.interrupts import defer_interrupts
from kvstore.store import KVStore
from torch import Tensor
from torch.utils.weak import WeakTensorKeyDictionary

_HOOKS: Any = WeakTensorKeyDictionary()
"""The hook on each parameter. A new `GradientExchange` removes the old hook, or the gradient would be sent twice."""

MIN_FUSED_ELEMENTS = 65_536
"""Small gradients are batched until they have this many elements together, because each store call takes time."""
MAX_FUSED = 6_553_600
"""A batch on the host never waits for more elements than this: DDP's default bucket, 25 MiB of float32."""
GROWTH = 3
"""A batch waits for at most this many times the elements sent before it in the step, or still to come after it."""
DEVICE_CALLS = 4
"""Each call waits for the device, so its gradients are sent in at most this many calls per step, plus a last one."""

_IS_LATE = WeightSync.NUM_FLAGS
"""The index of the flag that a rank gets the means only for the update, too late for its script to clip them.

The flags of `WeightSync` come before it. After it, each parameter has a flag that says whether it was used.
"""

_AWAITED: WeakKeyDictionary[KVStore, dict[int, GradientExchange]] = WeakKeyDictionary()
"""The exchanges that the running backward pass has yet to wait for, by the number of their binding."""


@dataclass(frozen=True)
class Timing:
    """When gradients are sent: `backward_passes_per_step` and `sync_when` of `DistributedOptimizer`."""

    passes: int | None = 1
    sync_when: Callable[[], bool] | None = None

    def __post_init__(self) -> None:
        """Raise `ParameterError` unless `passes` is None or at least 1, and `sync_when` is None or callable."""
        if self.passes is not None and (not isinstance(self.passes, int) or self.passes < 1):
            raise refused("backward_passes_per_step", self.passes, "an integer >= 1, or None for any number")
        if self.sync_when is not None and not callable(self.sync_when):
            raise refused("sync_when", repr(self.sync_when), "a function, such as lambda: accelerator.sync_gradients")


class GradientExchange:
    """Replaces gradients by their mean over all workers, once per step.

    A step begins with the first gradient after `restart`. A parameter's gradient is ready when the step's last backward
    pass has added to it. It is then sent as soon as its batch is full, with priority for the front layers. At its end,
    that pass sends the rest and waits for all means, as under DDP. If there was no such pass, `finish` does both. The
    step's flags are sent last: which parameters this rank has used, and the flags of `WeightSync`. No other worker can
    complete the step without them, so until then this worker can still abort it, for example after Ctrl-C.

    Autograd calls `_accumulated` in one thread per device. `_lock` guards all mutable state. A hook releases it before
    its gradients are encoded, so that the threads of other devices can continue meanwhile.

    `held` defers Ctrl-C except during waits. So an interrupted `finish` can be called again, and gets the same means.
    """

    def __init__(
        self,
        parameters: Parameters,
        keys: BindingKeys,
        sparse: SparseGradients,
        weight_sync: WeightSync,
        timing: Timing,
        scaler: Any,
    ) -> None:
        """Register a gradient hook on each parameter, replacing that of any earlier exchange.

        `scaler` is a `torch.amp.GradScaler` or None. With one, gradients are unscaled before they are sent.
        """
        self._parameters = parameters
        self._keys = keys
        self._sparse = sparse
        self._weight_sync = weight_sync
        self._timing = timing
        self._graph_task = -1
        """The ID of the backward pass at whose end `_backward_ended` is queued."""
        self._scaler = scaler
        self._scale = 1.0

        self._lock = threading.RLock()
        self._passes_seen: Counter[str] = Counter()
        """For each gradient, the number of this step's backward passes that have added to it."""
        self._ready: dict[str, Tensor] = {}
        self._sent: dict[str, tuple[Tensor, Handle | None]] = {}
        """The gradients that were taken for sending, each with its handle, or None until the store has returned one."""
        self._versions: dict[str, tuple[Tensor, int]] = {}  # For `_check_unchanged`.
        self._unused: set[str] = set()
        """The parameters without a gradient: on this rank at first, and on all ranks once the step is finished."""

        # A step has begun with its first ready gradient, is awaited once all its exchanges have ended, and is finished
        # once the means are assigned.
        self._begun = self._awaited = self._finished = False

        # The front layers get the highest priority. The counts of elements decide when a batch is full.
        self._priority = {name: -index for index, name in enumerate(parameters.tensors)}
        device_elements = sum(tensor.numel() for tensor in parameters.tensors.values() if not tensor.is_cpu)
        self._min_batch: int = max(MIN_FUSED_ELEMENTS, device_elements // DEVICE_CALLS)
        self._elements: int = sum(tensor.numel() for tensor in parameters.tensors.values())
        self._ready_elements = 0
        self._sent_elements = 0

        self._flags: Piggyback | None = None
        self._flags_handle: Handle | None = None
        """The handle of the exchange that carries this step's flags."""
        if keys.store.num_slots > 1:
            self._flags = keys.define_flags(_IS_LATE + 1 + len(parameters.tensors), name="/gradients")

        weak_callback = WeakMethod(self._accumulated)  # The parameters may outlive this exchange.
        self._hooks: dict[str, Any] = {}
        for name, tensor in parameters.tensors.items():
            if tensor in _HOOKS:
                _HOOKS[tensor].remove()
            hook = tensor.register_post_accumulate_grad_hook(partial(_call_if_alive, weak_callback, name))
            self._hooks[name] = _HOOKS[tensor] = hook

    @property
    def in_flight(self) -> bool:
        """Whether a step has a ready gradient but no means yet, so that nothing may read or write the gradients."""
        return self._begun and not self._finished

    @property
    def complete(self) -> bool:
        """Whether the store has all gradients of a step in flight, so that the other workers can complete it."""
        return self.in_flight and not self._keys.failed and not self._unsent()

    @property
    def has_means(self) -> bool:
        """Whether this step's exchange is finished, and the script has assigned no further gradients since.

        Only parameters that no rank has used are checked: their gradients must still be None.
        """
        return self._finished and all(self._parameters.tensors[name].grad is None for name in self._unused)

    def finish(self, for_update: bool = False) -> None:
        """Send any unsent gradients, and wait until all gradients are means. Those that no rank has used are None.

        `for_update` says that the optimizer reads them next, so that the script cannot modify the means any more.

        Raises:
            KVStoreError: The store has failed, as when a worker is lost or late. It no longer writes to the gradients.
                If the error has a `round`, as after NaN, all ranks skip this step, and `restart` begins the next one.
            ConfigError: Another exchange has taken over a parameter, a parameter that was frozen at first is being
                trained, or a gradient was changed before all ranks had its mean.
        """
        with defer_interrupts(), self._lock:
            if self.has_means:
                self._check_unchanged()
                return
            if self._finished:
                self._reset_step()  # The script has assigned further gradients since backward.

            self._send_rest(is_late=for_update)

            # An aborted round, as after NaN, is skipped by all ranks. Any other error is fatal, and is reported first.
            if errors := self._wait():
                fatal = [error for error in errors if not is_aborted(error)]
                if self._keys.store.num_slots == 1 or not fatal:  # All ranks are at the same step, and may continue.
                    self._reset_step()
                raise _explained([*fatal, *errors][0])
            self._conclude()

    def restart(self) -> None:
        """Reset the exchange, so that the next gradient begins a new step.

        A step that was begun but not finished is aborted on all ranks, so that their models stay identical.
        """
        with defer_interrupts(), self._lock:
            if self.in_flight and not self._keys.failed:  # The other ranks are waiting for this step.
                self._abandon()
            self._reset_step()

    def _abandon(self) -> None:
        """Abort the step on all ranks, unless they already have all that they need to complete it. Then reset.

        Errors other than the aborted round are raised.
        """
        self._ready.clear()
        unsent = self._unsent()
        if unsent:
            # The unsent gradients get the handle that fails with the aborted round, and an empty tensor as a
            # placeholder.
            handle = self._keys.leave_out(unsent, "computed gradients, but did not call step", self._unsent_flags())
            self._sent.update({name: (torch.empty(0), handle) for name in unsent})

        errors = self._wait()
        self._reset_step()
        for error in errors:
            if not is_aborted(error):
                raise _explained(error)

        # The store itself drops the residuals of an aborted round.
        if errors:
            return
        self._keys.discards.take_back(self._parameters.tensors)
        if self._flags is not None:  # The other ranks have completed this exchange.
            self._keys.after_round(self._flags)
            self._weight_sync.receive(self._flags.result.tolist())

    def _send_rest(self, is_late: bool = False) -> None:
        """Send all unsent gradients, with zeros for missing ones, and the flags. Raises ConfigError as `finish`."""
        self._check_hooks()
        self._check_unchanged()
        self._parameters.check_frozen()
        self._keys.discards.check()
        for name in [name for name, (_, handle) in self._sent.items() if handle is None]:
            self._ready[name], _ = self._sent.pop(name)  # Ctrl-C came between `_take` and `_send`.
        for name in self._parameters.tensors:
            if name not in self._sent and name not in self._ready:
                self._make_ready(name)

        flags = self._unsent_flags()
        if flags is not None:
            used = [name not in self._unused for name in self._parameters.tensors]
            flags.own[:] = [*self._weight_sync.flags(), is_late, *used]
        self._send(self._take(), flags)

    def _conclude(self) -> None:
        """Scale the sums, which have all arrived, to means, assign them as gradients, and act on the ranks' flags."""
        tensors = self._parameters.tensors
        if self._flags is not None:
            self._keys.after_round(self._flags)
            used_by_any_rank = self._flags.result[_IS_LATE + 1 :]
            self._unused = {name for name, used in zip(tensors, used_by_any_rank, strict=True) if not used}

        self._finished = True

        # Turn the sums into means, and restore the `GradScaler`'s factor, which `_make_ready` has removed.
        for name, tensor in tensors.items():
            gradient, handle = self._sent[name]
            if name in self._parameters.sparse and handle is not None:
                gradient = self._sparse.summed(name, gradient, *handle.wait())
            if (factor := self._scale / self._keys.divisor(gradient)) != 1:
                scale(gradient, factor)
            tensor.grad = None if name in self._unused else gradient  # The module's `zero_grad` may have removed it.

        self._parameters.release_frozen()
        self._keys.discards.after_exchange(tensors)
        if self._flags is not None:
            self._keys.discards.after_flags(self._flags.result[:_IS_LATE].tolist(), tensors)
            self._weight_sync.receive(self._flags.result.tolist())

            # A late rank applies the means as they are. If this rank's script clipped them, the models would differ.
            if self._flags.result[_IS_LATE]:
                self._note_versions({name: tensor.grad for name, tensor in tensors.items() if tensor.grad is not None})

    def _unsent(self) -> list[str]:
        """Return the names of the gradients that the store does not have yet.

        There is at least one as long as the flags are unsent.
        """
        sent = {name for name, (_, handle) in self._sent.items() if handle is not None}
        return [name for name in self._parameters.tensors if name not in sent]

    def _unsent_flags(self) -> Piggyback | None:
        """Return the flags if this step has yet to send them, and otherwise None."""
        if self._flags_handle is not None:
            return None
        return self._flags

    def _wait(self) -> list[Exception]:
        """Wait for all of the step's exchanges, so that no gradient is being written, and return their errors.

        It also forgets the recorded versions, and marks the step as awaited.
        """
        handles = dict.fromkeys(handle for _, handle in self._sent.values() if handle is not None)
        if self._flags_handle is not None:
            handles[self._flags_handle] = None
        self._versions.clear()  # From here on, the store writes the gradients, and then the user may.
        errors = [error for handle in handles if (error := _error_of(handle)) is not None]
        self._awaited = True
        return errors

    def _reset_step(self) -> None:
        """Clear this step's bookkeeping, without communicating.

        Gradients that are ready but not yet taken stay in `_ready`, and the parameters' gradients are untouched.
        """
        self._passes_seen.clear()
        self._sent.clear()
        self._ready_elements = 0
        self._sent_elements = 0
        self._versions.clear()
        self._unused.clear()
        self._flags_handle = None
        self._begun = self._awaited = self._finished = False

    def _check_hooks(self) -> None:
        """Raise ConfigError if a newer exchange has replaced the hook on one of the parameters."""
        for name, tensor in self._parameters.tensors.items():
            if _HOOKS[tensor] is not self._hooks[name]:
                raise ConfigError(
                    f"a newer DistributedOptimizer has taken over parameter {name!r}: step that one, or use one "
                    f"Trainer per optimizer if several optimizers train the same parameters"
                )

    def _check_unchanged(self) -> None:
        """Raise ConfigError if the user has changed a gradient in place since `_note_versions` recorded it.

        This relies on PyTorch's version counter. Views share one counter, so they cannot be checked. On a device, the
        store's writes count too. Before `_wait`, those happen only in `_send`, which then calls `_note_versions`.
        """
        for name, (gradient, version) in self._versions.items():
            if has_changed_since(gradient, version):
                raise ConfigError(
                    f"the gradient of parameter {name!r} was modified before it was averaged on all workers: call "
                    f"synchronize() on every worker's DistributedOptimizer first, for example before clip_grad_norm_, "
                    f"or in Lightning's on_before_optimizer_step. Or tell it which backward pass is the last: "
                    f"sync_when=lambda: accelerator.sync_gradients"
                )

    def _note_versions(self, gradients: dict[str, Tensor]) -> None:
        """Record the version counters of these gradients, for `_check_unchanged`."""
        self._versions.update({name: (gradient, version_of(gradient)) for name, gradient in gradients.items()})

    def _accumulated(self, name: str) -> None:
        """Handle autograd's accumulation of one gradient: if it is final, queue it, and send the batch once it is full.

        If the last step has ended or its gradients were discarded, the exchange is restarted first. The last batch is
        held back for the flags.

        This runs in an autograd thread. Raises ConfigError if the gradient has already been queued or sent in this
        step.
        """
        with self._lock:
            # The last exchange ended without a step: a GradScaler skipped it, or passes accumulate.
            if self._awaited or self._discarded():
                self.restart()

            self._passes_seen[name] += 1
            if name in self._sent or name in self._ready:
                passes = self._passes_seen[name]
                raise ConfigError(
                    f"the gradient of parameter {name!r} was computed {passes} times before step(), but has been sent "
                    f"already: pass backward_passes_per_step={passes} to accumulate that many backward passes, or "
                    "backward_passes_per_step=None for any number. If several activation checkpoints share this "
                    "parameter, pass use_reentrant=False to them"
                )

            if not self._is_final(name):
                # This may be the step's last pass after all, and clipping before the exchange must not go unnoticed.
                self._note_versions({name: cast(Tensor, self._parameters.tensors[name].grad)})
                return

            self._make_ready(name)

            # The last batch waits for the flags.
            is_last_batch = len(self._sent) + len(self._ready) == len(self._parameters.tensors)
            gradients = self._take() if self._is_batch_full() and not is_last_batch else {}

        self._send(gradients)
        self._keys.advance()

    def _is_batch_full(self) -> bool:
        """Return whether the ready gradients have enough elements for a call of the store.

        Each call interrupts backward, and wakes the sending thread and the servers, all with cold caches. So batches
        are large in the middle of the pass. The first ones are small, so that the link starts early, and so are the
        last ones, so that little is left to send after the pass.
        """
        to_come = self._elements - self._sent_elements - self._ready_elements
        target_elements = min(GROWTH * self._sent_elements, GROWTH * to_come, self._elements // 4, MAX_FUSED)
        return self._ready_elements >= max(target_elements, self._min_batch)

    def _backward_ended(self) -> None:
        """At the end of the step's last backward pass, send the remaining gradients, and queue the wait for the means.

        The wait comes only after all optimizers have sent theirs, and in a fixed order, since the other ranks wait too.
        """
        with defer_interrupts(), self._lock, self._errors_left_to_step():
            if not self._awaited:
                self._send_rest()
                awaited = _AWAITED.setdefault(self._keys.store, {})
                awaited[self._keys.number] = self
                at_end_of_pass(partial(_await_all, awaited))

    def await_means(self) -> None:
        """Wait for the means and assign them, at the very end of a step's last backward pass.

        This does nothing if the step was already awaited, or if some gradients are unsent.

        Errors are raised here only with `sync_when`. Otherwise `step` raises them.
        """
        with defer_interrupts(), self._lock:
            if self._awaited or self._unsent():  # An earlier pass has queued this call, and then failed.
                return
            if self._timing.sync_when is not None:
                self.finish()
            elif not self._wait():  # Errors are left to `step`, where scripts catch them.
                self._conclude()

    def _errors_left_to_step(self) -> contextlib.AbstractContextManager[None]:
        """Return a context that suppresses KVStoreError, which `step` raises later, unless `sync_when` is set."""
        return contextlib.suppress(KVStoreError) if self._timing.sync_when is None else contextlib.nullcontext()

    def _discarded(self) -> bool:
        """Return whether the module's `zero_grad` has dropped all ready and sent gradients, giving up their step."""
        tensors = self._parameters.tensors
        ready = chain(((name, gradient) for name, (gradient, _) in self._sent.items()), self._ready.items())
        return self._begun and all(_replaced(old, tensors[name].grad) for name, old in ready)

    def _is_final(self, name: str) -> bool:
        """Return whether a gradient can be sent at once. In the step's last pass, also queue `_backward_ended`.

        The pass is the last if `sync_when()` says so or, without it, if the gradient has had `passes` passes. With
        `passes=None` the result is always False, and gradients wait for the end of the pass.
        """
        passes = self._timing.passes
        sync_when = self._timing.sync_when

        # `sync_when` decides whether this is the step's last pass. Without it, the number of passes does.
        if not (sync_when() if sync_when is not None else passes is not None and self._passes_seen[name] >= passes):
            return False

        # Queue the callback only once for each pass. With `passes=None`, gradients wait for the end of the pass.
        if (pass_id := backward_pass_id()) != self._graph_task:
            self._graph_task = pass_id
            after_backward(self._backward_ended)

            # The script may have modified the partial sums of earlier passes, also those that this pass leaves alone.
            for partial_sum in self._versions.keys() - self._ready.keys() - self._sent.keys():
                del self._versions[partial_sum]
        return passes is not None

    def _make_ready(self, name: str) -> None:
        """Add a parameter's gradient to the next batch, as zeros if it has none, and undo the scaler's factor."""
        unused = self._parameters.tensors[name].grad is None
        gradient = self._parameters.gradient(name)
        if unused:
            self._unused.add(name)

        if self._scaler is not None:
            # The scale is read once per step, with its first gradient.
            if not self._begun:
                self._scale = float(self._scaler.get_scale())
            gradient.mul_(1 / self._scale)

        self._begun = True
        self._ready[name] = gradient
        self._ready_elements += gradient.numel()
        self._note_versions({name: gradient})

    def _take(self) -> dict[str, Tensor]:
        """Move all ready gradients to `_sent`, without handles yet, and return them."""
        gradients = self._ready
        self._ready = {}
        self._sent_elements += self._ready_elements
        self._ready_elements = 0
        self._sent.update({name: (gradient, None) for name, gradient in gradients.items()})
        return gradients

    def _send(self, gradients: dict[str, Tensor], flags: Piggyback | None = None) -> None:
        """Start exchanging the gradients from `_take`: the dense ones and `flags` together, and each sparse one alone.

        This does nothing if `gradients` is empty, even with `flags`.

        Errors are left to `finish`, so that all ranks raise them at the same place.
        """
        if not gradients:
            return

        tables = self._parameters.sparse
        dense = {name: gradient for name, gradient in gradients.items() if name not in tables}

        # Ctrl-C may end a wait in the store, but must not come between sending and updating `_sent`.
        with defer_interrupts():
            if flags is not None:
                # No rank can conclude the step without the flags, so they have the highest priority.
                self._flags_handle = self._start(dense, partial(self._keys.exchange_async, flags=flags), priority=0)
            elif dense:
                self._start(dense, self._keys.exchange_async, max(self._priority[name] for name in dense))
            for name, gradient in gradients.items():
                if name in tables:
                    exchange = partial(self._keys.exchange_rows_async, sparse=tables)
                    self._start({name: gradient}, exchange, self._priority[name])

    def _start(self, gradients: dict[str, Tensor], exchange: Callable[..., Handle], priority: int) -> Handle:
        """Call `exchange` for these gradients, record its handle in `_sent`, and return the handle.

        An exception is stored in a failed handle instead of being raised.
        """
        try:
            handle = exchange(gradients, priority=priority)
            handle.claim()  # Only `finish` writes the means to a device, and after Ctrl-C it may wait again.
        except Exception as error:
            handle = Handle("exchange of gradients")
            handle.fail(error)

        with self._lock:
            self._sent.update({name: (gradient, handle) for name, gradient in gradients.items()})
            self._note_versions(gradients)  # A local store has written the sums already.
        return handle


def _await_all(awaited: dict[int, GradientExchange]) -> None:
    """Empty `awaited`, and wait for the means of each of its exchanges, in the order of their bindings."""
    exchanges = [awaited.pop(number) for number in sorted(awaited)]
    for exchange in exchanges:
        exchange.await_means()


def _replaced(old: Tensor, new: Tensor | None) -> bool:
    """Return whether the gradient `old` has been dropped, given the parameter's current gradient `new`.

    With `create_graph`, and for sparse gradients, accumulation also makes a new tensor. That does not count.
    """
    return new is None or (new is not old and not new.requires_grad and not old.is_sparse)


def _call_if_alive(method: WeakMethod[Any], name: str, tensor: Tensor) -> None:
    """Call the weakly referenced hook `method` with `name`, unless its object has been freed."""
    call = method()
    if call is not None:
        call(name)


def _error_of(handle: Handle) -> Exception | None:
    """Wait for `handle`, and return its exception without a traceback, or None if it has succeeded."""
    try:
        handle.wait()

    # This includes failures to write the sums. The error is raised later, once all exchanges have ended.
    except Exception as error:
        return error.with_traceback(None)
    return None


def _explained(error: Exception) -> BaseException:
    """Return a copy of `error` to raise, with advice about `GradScaler` if it reports NaN or Inf.

    Raising an error that a local variable holds would form a reference cycle with its traceback.
    """
    if not isinstance(error, NonFiniteError):
        return without_frames(error)
    text = f"{error}. With a GradScaler: DistributedOptimizer(..., scaler=scaler), and all ranks skip the step"
    return NonFiniteError(text, **error.facts)
