"""Sends gradients through the store while backward still runs, and replaces them by their means."""

from __future__ import annotations

import contextlib
import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any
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
from kvstore.runtime.interrupts import held
from kvstore.store import KVStore
from torch import Tensor
from torch.utils.weak import WeakTensorKeyDictionary

_HOOKS: Any = WeakTensorKeyDictionary()
"""The hook on each parameter. A new `GradientExchange` removes the old hook, or the gradient would be sent twice."""

FUSED = 65_536
"""Small gradients wait until they have this many elements together, because each call of the store takes time."""
MAX_FUSED = 6_553_600
"""Gradients on the host never wait for more elements than this: DDP's default bucket, 25 MiB of float32."""
GROWTH = 3
"""A batch waits for at most this many times the elements before it in the step, and as many times those after it."""
DEVICE_CALLS = 4
"""On a device each call waits for it, so gradients are sent in at most this many calls per step, and a last one."""

_AWAITED: WeakKeyDictionary[KVStore, dict[int, GradientExchange]] = WeakKeyDictionary()
"""The exchanges that the running backward pass has yet to wait for, by the number of their binding."""


@dataclass(frozen=True)
class Timing:
    """When gradients are sent: `backward_passes_per_step` and `sync_when` of `DistributedOptimizer`."""

    passes: int | None = 1
    sync_when: Callable[[], bool] | None = None

    def __post_init__(self) -> None:
        if self.passes is not None and (not isinstance(self.passes, int) or self.passes < 1):
            raise refused("backward_passes_per_step", self.passes, "an integer >= 1, or None for any number")
        if self.sync_when is not None and not callable(self.sync_when):
            raise refused("sync_when", repr(self.sync_when), "a function, such as lambda: accelerator.sync_gradients")

    @property
    def counts(self) -> bool:
        """Whether the number of passes alone says when a gradient is final."""
        return self.passes is not None and self.sync_when is None


class GradientExchange:
    """Replaces gradients by their mean over all workers, once per step.

    A step begins with the first gradient after `restart`. A parameter's gradient is ready when the step's last
    backward pass has added to it. It is then sent as soon as its batch is full, with priority for the front
    layers. At its end, that pass sends the rest and waits for all means, as under DDP. If there was no such pass,
    `finish` does. The step's flags are sent last: which parameters this rank has used, and those of `WeightSync`.
    Before that no other worker can complete the step, so this one can still abandon it, after Ctrl-C for example.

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
        """`scaler`: a torch.amp.GradScaler; gradients are then sent unscaled."""
        self._parameters = parameters
        self._keys = keys
        self._sparse = sparse
        self._weight_sync = weight_sync
        self._timing = timing
        self._graph_task = -1
        """The backward pass at whose end `_backward_ended` is queued."""
        self._scaler = scaler
        self._scale = 1.0
        self._lock = threading.RLock()
        self._passes_seen: Counter[str] = Counter()
        """Backward passes of this step that each gradient has seen."""
        self._ready: dict[str, Tensor] = {}
        self._sent: dict[str, tuple[Tensor, Handle | None]] = {}
        """Gradients that were handed over; None until the store has returned their handle."""
        self._versions: dict[str, tuple[Tensor, int]] = {}  # for `_check_unchanged`
        self._unused: set[str] = set()
        """Parameters without a gradient: on this rank, and once the step is finished, on all."""
        self._begun = self._awaited = self._finished = False
        self._priority = {name: -place for place, name in enumerate(parameters.tensors)}
        on_devices = sum(tensor.numel() for tensor in parameters.tensors.values() if not tensor.is_cpu)
        self._min_batch: int = max(FUSED, on_devices // DEVICE_CALLS)
        self._elements: int = sum(tensor.numel() for tensor in parameters.tensors.values())
        self._ready_elements = 0
        self._sent_elements = 0
        self._flags: Piggyback | None = None
        self._flags_handle: Handle | None = None
        """The exchange that has this step's flags."""
        if keys.store.num_workers > 1:
            self._flags = keys.define_flags(WeightSync.NUM_FLAGS + len(parameters.tensors))
        accumulated = WeakMethod(self._accumulated)  # the parameters may outlive this exchange
        self._hooks: dict[str, Any] = {}
        for name, tensor in parameters.tensors.items():
            if tensor in _HOOKS:
                _HOOKS[tensor].remove()
            hook = tensor.register_post_accumulate_grad_hook(partial(_call_if_alive, accumulated, name))
            self._hooks[name] = _HOOKS[tensor] = hook

    @property
    def in_flight(self) -> bool:
        """Whether gradients are being replaced right now: nobody may read or write them."""
        return self._begun and not self._finished

    @property
    def complete(self) -> bool:
        """Whether the store has all gradients of a step that is in flight, so that the other workers can make it."""
        return self.in_flight and not self._keys.failed and not self._unsent()

    @property
    def has_means(self) -> bool:
        """Whether this step's exchange is finished, and the program has assigned no further gradients since."""
        return self._finished and all(self._parameters.tensors[name].grad is None for name in self._unused)

    def finish(self) -> None:
        """Wait until all gradients are means. Those of parameters that no rank has used are None.

        Raises:
            KVStoreError: the store failed, as when a worker is lost or late; it has stopped writing to the gradients.
                If the error has a `round`, as after NaN, all ranks skip this step, and `restart` begins the next.
            ConfigError: another exchange has taken over a parameter, one is trained that was frozen at first, or a
                gradient was changed on its way.
        """
        with held(), self._lock:
            if self.has_means:
                return
            if self._finished:
                self._forget()  # the program has assigned further gradients since backward
            self._send_rest()
            if errors := self._wait():
                fatal = [error for error in errors if not is_aborted(error)]
                if self._keys.store.num_workers == 1 or not fatal:  # all ranks are at the same step, and may continue
                    self._forget()
                raise _explained([*fatal, *errors][0])
            self._conclude()

    def restart(self) -> None:
        """Let the next gradient begin a new step.

        A step that was begun but not finished is aborted on all ranks, so that their models stay identical.
        """
        with held(), self._lock:
            if self.in_flight and not self._keys.failed:  # the other ranks wait for it
                self._abandon()
            self._forget()

    def _abandon(self) -> None:
        """Abort the step on all ranks, unless the others already have all that they need to complete it."""
        self._ready.clear()
        unsent = self._unsent()
        if unsent:
            handle = self._keys.leave_out(unsent, "computed gradients, but did not call step", self._unsent_flags())
            self._sent.update({name: (torch.empty(0), handle) for name in unsent})
        errors = self._wait()
        self._forget()
        for error in errors:
            if not is_aborted(error):
                raise _explained(error)
        if self._flags is not None and not errors:  # the other ranks have completed this exchange
            self._flags.after_round()
            self._weight_sync.receive(self._flags.result.tolist())

    def _send_rest(self) -> None:
        """Send what was not sent, zeros where there is no gradient, and the flags."""
        self._check_hooks()
        self._check_unchanged()
        self._parameters.check_frozen()
        for name in [name for name, (_, handle) in self._sent.items() if handle is None]:
            self._ready[name], _ = self._sent.pop(name)  # Ctrl-C came between `_take` and `_send`
        for name in self._parameters.tensors:
            if name not in self._sent and name not in self._ready:
                self._make_ready(name)
        flags = self._unsent_flags()
        if flags is not None:
            used = [name not in self._unused for name in self._parameters.tensors]
            flags.own[:] = [*self._weight_sync.flags(), *used]
        self._send(self._take(), flags)

    def _conclude(self) -> None:
        """Turn the sums, which have all arrived, into the parameters' gradients."""
        store = self._keys.store
        tensors = self._parameters.tensors
        if self._flags is not None:
            self._flags.after_round()
            used_by_any_rank = self._flags.result[WeightSync.NUM_FLAGS :]
            self._unused = {name for name, used in zip(tensors, used_by_any_rank, strict=True) if not used}
        self._finished = True
        factor = self._scale if store.average else self._scale / store.num_workers
        for name, tensor in tensors.items():
            gradient, handle = self._sent[name]
            if name in self._parameters.sparse and handle is not None:
                gradient = self._sparse.summed(name, gradient, *handle.wait())
            if factor != 1:
                scale(gradient, factor)
            tensor.grad = None if name in self._unused else gradient  # the module's zero_grad may have taken it away
        self._parameters.release_frozen()
        if self._flags is not None:
            self._weight_sync.receive(self._flags.result.tolist())

    def _unsent(self) -> list[str]:
        """Return the gradients that the store does not have. There is one as long as the flags are unsent."""
        sent = {name for name, (_, handle) in self._sent.items() if handle is not None}
        return [name for name in self._parameters.tensors if name not in sent]

    def _unsent_flags(self) -> Piggyback | None:
        if self._flags_handle is not None:
            return None
        return self._flags

    def _wait(self) -> list[Exception]:
        """Return the errors of all exchanges, once no gradient is written any more."""
        handles = dict.fromkeys(handle for _, handle in self._sent.values() if handle is not None)
        if self._flags_handle is not None:
            handles[self._flags_handle] = None
        self._versions.clear()  # from here on the store writes the gradients, and then the user may
        errors = [error for handle in handles if (error := _error_of(handle)) is not None]
        self._awaited = True
        return errors

    def _forget(self) -> None:
        self._passes_seen.clear()
        self._sent.clear()
        self._ready_elements = 0
        self._sent_elements = 0
        self._versions.clear()
        self._unused.clear()
        self._flags_handle = None
        self._begun = self._awaited = self._finished = False

    def _check_hooks(self) -> None:
        for name, tensor in self._parameters.tensors.items():
            if _HOOKS[tensor] is not self._hooks[name]:
                raise ConfigError(
                    f"a newer DistributedOptimizer has taken over parameter {name!r}: step that one, or use one "
                    f"Trainer per optimizer if several optimizers train the same parameters"
                )

    def _check_unchanged(self) -> None:
        """Refuse gradients that the user changed in place. PyTorch counts such changes.

        Views share one count, so they cannot be checked. On a device, what the store writes counts too. Before
        `_wait`, that happens only in `_send`, which then calls `_note_versions`.
        """
        for name, (gradient, version) in self._versions.items():
            if has_changed_since(gradient, version):
                raise ConfigError(
                    f"the gradient of parameter {name!r} was modified before it was averaged across workers: call "
                    f"synchronize() on the DistributedOptimizer first, for example before clip_grad_norm_, or tell it "
                    f"which backward pass is the last: sync_when=lambda: accelerator.sync_gradients"
                )

    def _note_versions(self, gradients: dict[str, Tensor]) -> None:
        self._versions.update({name: (gradient, version_of(gradient)) for name, gradient in gradients.items()})

    def _accumulated(self, name: str) -> None:
        with self._lock:
            if self._awaited or self._discarded():  # without a step: a GradScaler skipped it, or passes accumulate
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
                if not self._timing.counts:  # else nothing would reveal clipping before the exchange
                    self._note_versions({name: self._parameters.tensors[name].grad})
                return
            self._make_ready(name)
            last = len(self._sent) + len(self._ready) == len(self._parameters.tensors)  # the flags will join these
            gradients = self._take() if self._is_batch_full() and not last else {}
        self._send(gradients)
        self._keys.advance()

    def _is_batch_full(self) -> bool:
        """Return whether the ready gradients have enough elements for a call of the store.

        Each call interrupts backward, and wakes the sending thread and the servers, all with cold caches. So batches
        are large in the middle of the pass. The first ones are small, so that the link starts early, and so are the
        last ones, so that little is left to send after the pass.
        """
        to_come = self._elements - self._sent_elements - self._ready_elements
        wanted = min(GROWTH * self._sent_elements, GROWTH * to_come, self._elements // 4, MAX_FUSED)
        return self._ready_elements >= max(wanted, self._min_batch)

    def _backward_ended(self) -> None:
        """Send the rest. Wait only after all optimizers have, and in one order, since other ranks wait likewise."""
        with held(), self._lock, self._errors_left_to_step():
            if not self._awaited:
                self._send_rest()
                awaited = _AWAITED.setdefault(self._keys.store, {})
                awaited[self._keys.number] = self
                at_end_of_pass(partial(_await_all, awaited))

    def await_means(self) -> None:
        """The end of a step's last backward pass."""
        with held(), self._lock:
            if self._awaited or self._unsent():  # an earlier pass has queued this, and then failed
                return
            if self._timing.sync_when is not None:
                self.finish()
            elif not self._wait():  # errors are left to `step`, where programs catch them
                self._conclude()

    def _errors_left_to_step(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.suppress(KVStoreError) if self._timing.sync_when is None else contextlib.nullcontext()

    def _discarded(self) -> bool:
        """Whether the module's `zero_grad` has dropped all gradients that were ready: their step was given up."""
        tensors = self._parameters.tensors
        ready = chain(((name, gradient) for name, (gradient, _) in self._sent.items()), self._ready.items())
        return self._begun and all(_replaced(old, tensors[name].grad) for name, old in ready)

    def _is_final(self, name: str) -> bool:
        """Whether a gradient can be sent now. In the step's last pass, also queue `_backward_ended`."""
        passes = self._timing.passes
        sync_when = self._timing.sync_when
        if not (sync_when() if sync_when is not None else passes is not None and self._passes_seen[name] >= passes):
            return False
        if (task := backward_pass_id()) != self._graph_task:
            self._graph_task = task
            after_backward(self._backward_ended)
        return passes is not None

    def _make_ready(self, name: str) -> None:
        unused = self._parameters.tensors[name].grad is None
        gradient = self._parameters.gradient(name)
        if unused:
            self._unused.add(name)
        if self._scaler is not None:
            if not self._begun:
                self._scale = float(self._scaler.get_scale())
            gradient.mul_(1 / self._scale)
        self._begun = True
        self._ready[name] = gradient
        self._ready_elements += gradient.numel()
        self._note_versions({name: gradient})

    def _take(self) -> dict[str, Tensor]:
        gradients = self._ready
        self._ready = {}
        self._sent_elements += self._ready_elements
        self._ready_elements = 0
        self._sent.update({name: (gradient, None) for name, gradient in gradients.items()})
        return gradients

    def _send(self, gradients: dict[str, Tensor], flags: Piggyback | None = None) -> None:
        """Give what `_take` returned to the store. Errors are left to `finish`, so all ranks raise at one place."""
        if not gradients:
            return
        tables = self._parameters.sparse
        dense = {name: gradient for name, gradient in gradients.items() if name not in tables}
        with held():  # Ctrl-C may end a wait in the store, but must not come between sending and updating `_sent`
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
        try:
            handle = exchange(gradients, priority=priority)
            handle.claim()  # only `finish` writes the means to a device, and after Ctrl-C it may wait again
        except Exception as error:
            handle = Handle("exchange of gradients")
            handle.fail(error)
        with self._lock:
            self._sent.update({name: (gradient, handle) for name, gradient in gradients.items()})
            self._note_versions(gradients)  # a local store has written the sums already
        return handle


def _await_all(awaited: dict[int, GradientExchange]) -> None:
    exchanges = [awaited.pop(number) for number in sorted(awaited)]
    for exchange in exchanges:
        exchange.await_means()


def _replaced(old: Tensor, new: Tensor | None) -> bool:
    """With `create_graph`, and for sparse gradients, accumulation makes a new tensor too. That does not count."""
    return new is None or (new is not old and not new.requires_grad and not old.is_sparse)


def _call_if_alive(method: WeakMethod[Any], name: str, tensor: Tensor) -> None:
    call = method()
    if call is not None:
        call(name)


def _error_of(handle: Handle) -> Exception | None:
    try:
        handle.wait()
    except Exception as error:  # includes failures to write the sums; raised later, once all exchanges have ended
        return error.with_traceback(None)
    return None


def _explained(error: Exception) -> BaseException:
    """Return a new error to raise: one that a local variable holds would form a cycle with its traceback."""
    if not isinstance(error, NonFiniteError):
        return without_frames(error)
    text = f"{error}. With a GradScaler: DistributedOptimizer(..., scaler=scaler), and all ranks skip the step"
    return NonFiniteError(text, **error.facts)
