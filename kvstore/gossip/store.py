"""`GossipStore`: workers train models of their own and mix them in pairs (SAPS-PSGD); no server holds the model.

    kv = kvstore.create('dist_gossip', c=100)
    params = kv.init(params)                    # rank 0's values; a late worker gets a peer's current model
    while kv.round < 1000:
        params = step(params)                   # local training
        kv.pushpull(params, out=params)         # one round: one part in c is averaged with one peer's
    params = kv.final_model()                   # the mean of all workers' models

The caller's arrays are the model. Unless a call has `out`, it writes into them and returns them, so a script may use or
ignore what it returns. An exchange that fails leaves the model as it was, and training goes on.
"""

from __future__ import annotations

import contextlib
import math
import os
import socket
import threading
import time
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NoReturn

import numpy as np

from kvstore.config import Config
from kvstore.errors import (
    ArrayError,
    ClosedError,
    ConfigError,
    KeyExistsError,
    KeyNotInitializedError,
    NotSupportedError,
    public,
)
from kvstore.gossip.model import MAX_MODEL_BYTES, Change, GossipCall, Values
from kvstore.gossip.settings import GossipSettings
from kvstore.gossip.worker import GossipWorker
from kvstore.group.fingerprints import PushFingerprinter
from kvstore.network.addresses import advertise, bind_endpoints, scheduler_endpoint
from kvstore.network.messages.gossip import Exchange, Load, Model, ModelEntry
from kvstore.network.report import Report
from kvstore.network.transport import Transport
from kvstore.runtime.handle import Handle, done_at_once
from kvstore.runtime.state_machine import Action
from kvstore.runtime.thread import AtExit, StateMachineThread
from kvstore.shared_types import Key
from kvstore.store import Array, BaseStore, Keys, role_to_count
from kvstore.values.arrays import Template, check_match, check_outs, describe, host_view, like, write_at, write_into
from kvstore.values.dtypes import NDArray
from kvstore.values.keys import known, mirrored, outs_in, pair_outs, single_values

TRAIN = "train locally, then pushpull(keys, parameters, out=parameters) once per round"
AMOUNT = "pass c and value_dtype to create to control how much is sent"
KEEP = "every worker has its own model: save what pushpull or final_model returns with your framework"
STATES = "optimizers run on the workers: save and load their state there"
UNSUPPORTED_METHOD_ADVICE = {
    "push": TRAIN,
    "pull": TRAIN,
    "push_async": TRAIN,
    "pull_async": TRAIN,
    "row_sparse_pull": TRAIN,
    "row_sparse_pull_async": TRAIN,
    "set_optimizer": TRAIN,
    "set_updater": TRAIN,
    "restore_optimizer_settings": TRAIN,
    "server_optimizer": TRAIN,
    "schedule_position": TRAIN,
    "rescale_gradients": TRAIN,
    "borrow_pulled_copy": TRAIN,
    "take_pulled_differences": TRAIN,
    "mark_averaged": TRAIN,
    "mark_float16_means": TRAIN,
    "feedback_of": TRAIN,
    "sync_initial_values": TRAIN,
    "differing_dtypes": TRAIN,
    "set_value": "every worker has its own model: modify it locally, and pushpull propagates the change",
    "on_change": "workers do not track membership: the coordinator pairs those that are available",
    "group_at_round": "workers are at different rounds: use barrier or final_model to synchronize them",
    "set_learning_rate": "change the learning rate of your local optimizer; base any schedule on the round number",
    "set_gradient_compression": AMOUNT,
    "clear_gradient_compression": AMOUNT,
    "save": KEEP,
    "load": KEEP,
    "save_optimizer_states": STATES,
    "load_optimizer_states": STATES,
}
"""For each method of `KVStore` that needs servers, the advice that its NotSupportedError gives."""
NOWHERE: NDArray = np.empty(0, np.int64)
"""An empty array of positions, since `np.concatenate` needs at least one array."""
type Outs = Sequence[tuple[Key, list[Any]]]
"""Each key with its output arrays. An empty list asks for the default output."""


class GossipStore(BaseStore):
    """A store for decentralized training without servers, in which pairs of workers average parts of their models.

    Create it with `kvstore.create('dist_gossip')`, which lists the settings and returns once all initial workers have
    joined the job. It takes the same keys and arrays as `KVStore`. Each value is a single array, and all floating-point
    keys are averaged. Methods that need servers, such as `push`, raise `NotSupportedError`.

    The arrays that you pass are this worker's model. Without `out`, a call updates them in place and returns them. Only
    an array that cannot be written, such as one of JAX, is replaced by a new one in the result.

    Example:
        # gradkv launch -n 2 --gossip -- python example.py
        import numpy as np
        import kvstore

        with kvstore.create("dist_gossip", c=10) as kv:
            params = kv.init({"w": np.zeros(1000, np.float32)})
            while kv.round < 5:
                params["w"] -= 0.1 * (params["w"] - kv.rank)  # a local training step
                kv.pushpull(params, out=params)  # averages a tenth with one peer
            print(kv.final_model()["w"].mean())  # the same on all workers
    """

    def __init__(self, config: Config, settings: GossipSettings) -> None:
        """Start the background thread, and block until this worker has joined the job.

        It also arranges for the thread to be closed when the process exits. Raises `ConfigError` if tracing is enabled.
        """
        if config.trace:
            raise ConfigError("KVSTORE_TRACE requires a job with servers, and gossip jobs write no trace: unset it")
        self._config = config
        self._templates: dict[Key, Template] = {}  # The shape, dtype and array library of each key.
        self._arrays: dict[Key, Any] = {}  # The caller's arrays that hold the model, if they can be written.
        self._latest: dict[Key, NDArray] = {}  # The flat values that the last call gave to the caller.
        self._initial_checksums: dict[Key, int] = {}
        self._calls = 0  # The number of `pushpull` calls so far.
        self._lock = threading.RLock()
        self._process = os.getpid()

        self._thread = GossipThread(config, settings)
        self._thread.start()
        self._joined = time.monotonic()

        # The member is the part of the worker that sends heartbeats. They carry the statistics, and fingerprints of the
        # first pushes, by which identical batches are noticed.
        self._thread.state_machine.member.report = self._report
        self._first_pushes = PushFingerprinter(self._thread.state_machine.member.send_fingerprints)
        self._at_exit = AtExit(lambda failed: self._thread.close(leave=not failed))

        self._key_table = self._templates

    if not TYPE_CHECKING:  # type checkers report these calls before the program runs

        def __getattr__(self, name: str) -> Callable[..., NoReturn]:
            """Return a stub that raises NotSupportedError for a method in `UNSUPPORTED_METHOD_ADVICE`.

            Other names raise AttributeError.
            """
            if name not in UNSUPPORTED_METHOD_ADVICE:
                raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")

            @public
            def refuse(*arguments: object, **parameters: object) -> NoReturn:
                """Raise NotSupportedError with the advice from `UNSUPPORTED_METHOD_ADVICE`, whatever the arguments."""
                raise NotSupportedError(
                    f"{name} is not supported by {self.type!r}, which has no servers; {UNSUPPORTED_METHOD_ADVICE[name]}"
                )

            return refuse

    # --- who am I -------------------------------------------------------------------------------------------------

    @property
    def type(self) -> str:
        return "dist_gossip"

    @property
    def rank(self) -> int:
        """This worker's rank. A worker that joins later gets a new rank."""
        return self._thread.state_machine.rank

    @property
    def num_slots(self) -> int:
        """The number of workers at the time this worker joined."""
        return self._thread.state_machine.num_workers

    @property
    def settings(self) -> GossipSettings:
        """The job's settings, which are those of rank 0."""
        return self._thread.state_machine.settings

    @property
    def round(self) -> int:
        """The last completed round of the job. A worker that joins later does not start at 0."""
        return self._thread.state_machine.model.round

    def num_dead_node(self, role: str | None = None, timeout: float | None = None) -> int:
        """Return the number of dead processes in the job.

        Args:
            role: Count only the processes with this role: 'scheduler', 'server' or 'worker'. Default: None, which
                counts all.
            timeout: Ignored, because the coordinator detects failures. Default: None.

        Raises:
            ParameterError: The role is unknown.
        """
        self._check_open()
        return self._thread.state_machine.member.roster.num_dead(role_to_count(role))

    def is_capable(self, capability: str) -> bool:
        return False

    # --- the model ------------------------------------------------------------------------------------------------

    def init(self, key: Keys, value: Array = None) -> Any:
        """Create the model's keys. Create all of them before the first `pushpull`.

        The initial workers start from rank 0's values. A worker that joins later gets a peer's current values. They are
        written into the given arrays.

        Args:
            key: A new key, a list of them, or a mapping from new keys to arrays.
            value: One array per key. Default: None, for a mapping as `key`.

        Returns:
            The arrays with the values to start from: one array, a list for a list of keys, or a dict for a mapping.

        Raises:
            KeyExistsError: A key is already initialized, or training has begun.
            ArrayError: A shape or dtype differs from rank 0's, or the model is too large to send.
            NonFiniteError: This worker joins late, and its peers' models contain NaN or infinity.
        """
        return self._create("init", key, value, None)

    def broadcast(self, key: Keys, value: Array = None, out: Array = None, priority: int = 0) -> Any:
        """Create the model's keys like `init`, and write the values to start from into `out`.

        Args:
            key: A new key, a list of them, or a mapping from new keys to arrays.
            value: One array per key. Default: None, for a mapping as `key`.
            out: For each key, a writable array or a list of them. It may be `value` itself. Default: None, for
                the arrays of `value`.
            priority: Ignored. Default: 0.

        Returns:
            `out` if it is given. Otherwise one array, a list for a list of keys, or a dict for a mapping.

        Raises:
            KeyExistsError: A key is already initialized, or training has begun.
            ArrayError: A shape or dtype differs from rank 0's, `out` does not match, or the model is too large to send.
            NonFiniteError: This worker joins late, and its peers' models contain NaN or infinity.
        """
        return self._create("broadcast", key, value, out)

    def pushpull(
        self, key: Keys, value: Array = None, out: Array = None, priority: int = 0, *, loss: float | None = None
    ) -> Any:
        """Run one round: average a part of this worker's model with the same part of a peer's model.

        It blocks until the round starts and the peer is ready. With the setting `local_steps=N`, only every N-th call
        runs a round, and the others return the values unchanged.

        Args:
            key: All keys of the model, in every call, as a key, a list, or a mapping from keys to the parameters.
            value: The parameters after local training, one array per key. Default: None, for a mapping as `key`.
            out: The arrays that receive the averaged parameters. Default: None, for those of `value`.
            priority: Ignored. Default: 0.
            loss: The loss of this model, which is also logged. It is required for `final='best'`. Default: None.

        Returns:
            `out` if it is given. Otherwise one array, a list for a list of keys, or a dict for a mapping.

        Raises:
            KeyNotInitializedError: A key is not part of the model.
            ArrayError: A key of the model is missing, or a shape or dtype differs from the key's.
            NonFiniteError: Elements that this round exchanges are NaN or infinite. No other worker is affected, and
                this worker may continue with the next round.
            OperationTimeoutError: No round started in time. The message names the workers that the coordinator is
                waiting for.
            ClosedError: All `rounds` of the job are complete.
        """
        pairs = single_values(key, value, "pushpull")
        outs = pair_outs(key, out, "pushpull")

        with self._opened():
            self._check_model(pairs)
            check_outs(outs, self._templates)
            if 0 < self.settings.rounds <= self.round:  # 0 rounds means no limit.
                text = f"all {self.settings.rounds} rounds of the job are complete: call final_model or close"
                raise ClosedError(text)
            if loss is not None:
                self.log(loss=loss)

            # The exchange writes into these copies, which other workers may fetch afterwards.
            values = {
                name: host_view(array, name, self._templates[name].dtype).reshape(-1).copy() for name, array in pairs
            }
            self._calls += 1

            # Check for identical batches, but not in the first call, which may come before any training.
            if self._calls > 1:
                self._first_pushes.observe((name, self._calls, flat) for name, flat in values.items())

            # Only every `local_steps`-th call runs a round. The worker appends to `changes` what it has modified.
            changes: list[Change] = []
            if self._calls % self.settings.local_steps == 0:
                call_name = f"round {self.round + 1}"
                values = self._thread.run(call_name, GossipWorker.train, values=values, loss=loss, changes=changes)
            return self._update_model(key, dict(pairs), values, outs, out, changes)

    def pushpull_async(self, key: Keys, value: Array = None, out: Array = None, priority: int = 0) -> Handle:
        """Run `pushpull` and return a completed handle. It blocks, because the next local step needs the result.

        Args:
            key: All keys of the model, as a key, a list, or a mapping from keys to the parameters.
            value: The parameters after local training, one array per key. Default: None, for a mapping as `key`.
            out: The arrays that receive the averaged parameters. Default: None, for those of `value`.
            priority: Ignored. Default: 0.

        Returns:
            A handle whose `wait` returns the averaged parameters, or raises the error of the round.
        """
        return done_at_once("pushpull", lambda: self.pushpull(key, value, out, priority))

    def final_model(self, key: Keys | None = None, out: Array = None, *, loss: float | None = None) -> Any:
        """Return the job's final model, which is identical on all workers. The setting `final` selects the method.

        Every worker that is still training must call this method or `close`. Each worker contributes the arrays that
        its last `pushpull` wrote, as they are now. Training may continue afterwards.

        Args:
            key: The key or keys to return, or a mapping from keys to output arrays. Default: None, for all keys.
            out: For each key, a writable array or a list of them that receive the value. Default: None, for the arrays
                that hold this worker's model.
            loss: The loss of this worker's model, required for `final='best'`. Default: None.

        Returns:
            `out` if it is given. Otherwise an array for one key, a list for a list of keys, and else a dict.

        Raises:
            KeyNotInitializedError: `init` has not been called, or a key is not part of the model.
            ArrayError: The final model equals the initial one, because the arrays in `pushpull` were never trained.
            PeerLostError: The other workers received the final model earlier, and none of them still holds it.
            OperationTimeoutError: The final model did not arrive in time.
        """
        with self._opened():
            if not self._templates:
                raise KeyNotInitializedError(
                    "final_model was called before init: there is no model yet", rank=self.rank
                )

            # Without `key`, return all keys as a dict.
            wanted: Any = dict.fromkeys(self._templates) if key is None else key
            outs = pair_outs(wanted, out if key is None else outs_in(key, out), "final_model")
            known(self._templates, (name for name, _ in outs), "final_model", self.rank)
            check_outs(outs, self._templates)

            arrays = self._latest | self._arrays
            own = {name: host_view(array, name).reshape(-1).copy() for name, array in arrays.items()}

            # Only the first round makes sure that all workers have started, so that the final model includes them.
            if self.round == 0:
                own = self._thread.run("round 1", GossipWorker.train, values=own, loss=loss)
            values = self._thread.run("the final model", GossipWorker.final_model, values=own, loss=loss)
            self._check_trained(values)
            return self._write_results(wanted, values, _with_defaults(outs, self._arrays), out)

    # --- the job --------------------------------------------------------------------------------------------------

    def barrier(self) -> None:
        with self._opened():
            self._thread.run("barrier", GossipWorker.barrier)

    def stats(self) -> dict[str, Any]:
        """Return counters since the store was created.

        'rounds' counts rounds by outcome: 'done', 'idle', 'failed' and 'undone' (rolled back). 'total' has 'sent_bytes'
        and 'received_bytes' for exchanged values, 'probe_bytes' sent for bandwidth measurements, and 'model_bytes' sent
        for other workers' `init` and `final_model`. Failed exchanges count too; headers do not.
        """
        worker = self._thread.state_machine
        sent = worker.transfers.sent
        received = worker.transfers.received
        return {
            "rounds": {name: worker.rounds.counters[name] for name in ("done", "idle", "failed", "undone")},
            "total": {
                "sent_bytes": sent[Exchange],
                "received_bytes": received[Exchange],
                "probe_bytes": sent[Load],
                "model_bytes": sent[Model],
            },
        }

    def _leave(self, failed: bool) -> None:
        """Mark the store as closed and stop its thread. Unless `failed`, the worker leaves the job in order.

        The handler that would close the thread at exit is cancelled.
        """
        self._closed = True
        self._arrays = {}
        self._at_exit.cancel()
        self._thread.close(leave=not failed)

    # --- shared ---------------------------------------------------------------------------------------------------

    def _report(self) -> Report:
        """Return the statistics for the heartbeat.

        It is built from local counters: the time since joining, the round, the time spent waiting, and the exchanged
        bytes. Taking the logged values into it drains them.

        Its raw bytes are the size of the whole model per completed round.
        """
        counters = self._thread.state_machine.rounds.counters
        transfers = self._thread.state_machine.transfers

        # Copy the templates first, because the user's thread may be adding keys.
        raw_bytes = counters["done"] * sum(_size(template) for template in [*self._templates.values()])
        return Report(
            seconds=time.monotonic() - self._joined,
            round=self.round,
            wait_seconds=self._thread.wait_seconds,
            raw_bytes=raw_bytes,
            sent={"gossip": transfers.sent[Exchange]},
            raw_pulled_bytes=raw_bytes,
            pulled_bytes=transfers.received[Exchange],
            logged=self._logged.take(),
            non_finite=self._logged.non_finite,
        )

    def _create(self, what: str, key: Keys, value: Array, out: Array) -> Any:
        """Add keys to the model, and return their starting values in `out` or in the given arrays.

        An existing key, or any key after the first round, raises `KeyExistsError`. A model above `MAX_MODEL_BYTES`
        raises `ArrayError`.

        This implements `init` and `broadcast`, and `what` names the caller in error messages. It blocks until rank 0's
        or a peer's values have arrived.
        """
        pairs = single_values(key, value, what)
        outs = pair_outs(key, out, what)
        templates = {name: describe(array, name) for name, array in pairs}

        with self._opened():
            check_outs(outs, templates)
            for name in templates:
                if name in self._templates:
                    raise KeyExistsError(f"key {name!r} is already part of the model", key=name)

            # The first round fixes the list of keys, as the model's schema.
            if self._thread.state_machine.model.schema is not None:
                raise KeyExistsError(
                    "cannot add keys after the first pushpull: initialize all keys of the model before it"
                )

            size = sum(map(_size, (*self._templates.values(), *templates.values())))
            if size > MAX_MODEL_BYTES:
                raise ArrayError(f"the model has {size} bytes, but the limit for sending a model is {MAX_MODEL_BYTES}")

            # The call is named after its first three keys in messages.
            entries = {
                name: ModelEntry(name, template.shape, template.dtype.name) for name, template in templates.items()
            }
            values = {name: host_view(array, name).reshape(-1).copy() for name, array in pairs}
            names = ", ".join([*map(repr, list(entries)[:3]), *(["..."] if len(entries) > 3 else [])])
            start_values = self._thread.run(f"{what} of {names}", GossipWorker.init, entries=entries, values=values)
            self._templates.update(templates)
            self._initial_checksums |= {name: _checksum(start_values[name]) for name in templates}
            return self._update_model(key, dict(pairs), start_values, outs, out)

    def _update_model(
        self,
        key: Keys,
        given: Mapping[Key, Any],
        values: Values,
        outs: Outs,
        out: Array,
        changes: Sequence[Change] | None = None,
    ) -> Any:
        """Write `values` into `outs` or else the `given` arrays, and remember those arrays as the model.

        `changes`, if known, are the differences between `given` and `values`. The result is that of `_write_results`.
        """
        writable = {name: array for name, array in given.items() if self._is_writable(array, name)}
        outs = _with_defaults(outs, writable)
        for name, targets in outs:
            self._latest[name] = values[name]
            if targets:
                self._arrays[name] = targets[0]
            else:
                self._arrays.pop(name, None)
        return self._write_results(key, values, outs, out, None if changes is None else given, changes or ())

    def _is_writable(self, array: Any, name: Key) -> bool:
        """Return whether `array` can receive the values of the key `name` in place."""
        try:
            check_outs([(name, [array])], self._templates)
        except ArrayError:
            return False
        return True

    def _check_trained(self, final: Values) -> None:
        """Raise ArrayError if the `final` model equals the initial one after several calls of `pushpull`."""
        if self._calls > 1 and all(_checksum(final[name]) == known for name, known in self._initial_checksums.items()):
            raise ArrayError(
                f"the final model equals the initial one: the arrays in {self._calls} calls of pushpull never changed. "
                "Pass the arrays that training updates, such as model.state_dict(), and not copies of them"
            )

    def _write_results(
        self,
        key: Keys,
        values: Values,
        outs: Outs,
        out: Array,
        trained: Values | None = None,
        changes: Sequence[Change] = (),
    ) -> Any:
        """Write values into `outs`, and return `out`, or arrays in the form of `key`.

        A key without outputs gets a new array. `trained` are the caller's input arrays, which differ from `values` only
        by `changes`. Where one of them is also an output, only the changed elements are written.
        """
        for name, targets in outs:
            # The first item of a change holds its positions.
            changed_positions = [NOWHERE, *(change[name][0] for change in changes if name in change)]
            for target in targets:
                if trained and target is trained[name]:
                    write_at(target, np.concatenate(changed_positions), values[name], name)
                else:
                    write_into(target, values[name], name)

        if out is not None:
            return out
        arrays = [targets[0] if targets else like(self._templates[name], values[name]) for name, targets in outs]
        return mirrored(key, arrays)

    def _check_model(self, pairs: Sequence[tuple[Key, Any]]) -> None:
        """Raise unless `pairs` has exactly the model's keys, with their shapes and dtypes.

        An unknown key raises KeyNotInitializedError, and any other difference ArrayError.
        """
        values = dict(pairs)
        known(self._templates, values, "pushpull", self.rank)

        missing = [name for name in self._templates if name not in values]
        if missing:
            raise ArrayError(
                f"pushpull requires the whole model in every call: {len(missing)} of its keys are missing, such as "
                f"{missing[0]!r}",
                key=missing[0],
            )

        for name, array in pairs:
            check_match(self._templates[name], array, name, "the value passed to pushpull")

    @contextlib.contextmanager
    def _opened(self) -> Iterator[None]:
        """Hold the store's lock for one call, and raise ClosedError if the store is closed or inherited through fork.

        The check also precedes the lock, since a fork may have copied the lock while it was held.
        """
        self._check_open()
        with self._lock:
            self._check_open()
            yield


def _with_defaults(outs: Outs, defaults: Mapping[Key, Any]) -> Outs:
    """Return `outs`, in which a key without output arrays has its array from `defaults`, if there is one."""
    return [(name, targets or ([defaults[name]] if name in defaults else [])) for name, targets in outs]


def _checksum(flat: NDArray) -> int:
    """Return a checksum of `flat` as float32, which hides the rounding of a mean of equal float64 values."""
    with np.errstate(over="ignore"):
        return zlib.crc32(flat.astype(np.float32, copy=False).tobytes())


def _size(template: Template) -> int:
    """Return the size in bytes of an array with this template."""
    return math.prod(template.shape) * template.dtype.itemsize


class GossipThread(StateMachineThread[GossipWorker]):
    """The thread that runs a gossip worker's state machine and also listens for other workers."""

    def __init__(self, config: Config, settings: GossipSettings) -> None:
        """Create the `GossipWorker` for the scheduler that `config` names. The thread is not started yet."""
        scheduler = scheduler_endpoint(config)
        state_machine = GossipWorker(config, settings, scheduler=scheduler, pid=os.getpid(), host=socket.gethostname())
        super().__init__(config, state_machine)
        self.wait_seconds = 0.0
        """The total time for which callers of `run` have been blocked."""

    def run(self, what: str, begin: Callable[[GossipWorker, GossipCall, float], list[Action]], **details: Any) -> Any:
        """Start a call in the state machine's thread, block until it ends, and return its result or raise its error.

        The call's deadline is the job's `timeout` from now.

        Args:
            what: The name of the call in messages.
            begin: The method of `GossipWorker` that starts the call.
            **details: Further fields of the `GossipCall`.
        """
        started = time.monotonic()
        call = GossipCall(Handle(what), started + self._config.timeout, **details)
        self.post(lambda now: self.state_machine.call(begin, call, now), call.handle.fail)
        try:
            return call.handle.wait()
        finally:
            self.wait_seconds += time.monotonic() - started

    def open(self) -> Transport:
        """Open the transport, bind it for other workers' connections, and record the address to advertise."""
        transport = super().open()
        endpoints = [transport.bind(endpoint) for endpoint in bind_endpoints(self._config)]
        self.state_machine.member.endpoint = advertise(self._config, endpoints)
        return transport
