"""Runs the compressed all-reduce of flat tensors in a background thread, and owns its state."""

from __future__ import annotations

import time
import traceback
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple, TypeVar

import torch
from kvstore.bindings.torch.communication.discards import DiscardedGradients
from kvstore.bindings.torch.communication.store import Compression, propagating
from kvstore.bindings.torch.ddp.reduce.all_reduce import PieceCoder, all_reduce
from kvstore.bindings.torch.ddp.reduce.channel import BaseChannel, Steps
from kvstore.bindings.torch.ddp.reduce.checks import FingerprintExchange, Settings, settings_of
from kvstore.bindings.torch.ddp.reduce.device import BatchCache, DeviceCoder, least_segment
from kvstore.bindings.torch.ddp.reduce.host import HostCoder
from kvstore.bindings.torch.ddp.reduce.layout import RailLayout
from kvstore.bindings.torch.ddp.reduce.machine import Machine
from kvstore.bindings.torch.ddp.reduce.plan import GradientSpec, PiecePlan, TensorPiece, segments
from kvstore.bindings.torch.ddp.reduce.state import UNSENT, PieceMemory, SavedReducerState, memory_keys
from kvstore.bindings.torch.model.parameters import refused
from kvstore.bindings.torch.sparse.all_gather import mean_of_rows
from kvstore.compression.batched.slots import supports
from kvstore.compression.codec import Params
from kvstore.compression.kernels.choose import encodes_on_device
from kvstore.compression.policy import CompressionPolicy, warm_up
from kvstore.compression.registry import make_codec
from kvstore.errors import KVStoreError, NonFiniteError
from kvstore.torch_internals import indices_and_values
from kvstore.values.feedback import Feedback, has_feedback
from torch import Tensor

T = TypeVar("T")


class _ReduceTask(NamedTuple):
    """One task of the background thread, such as the all-reduce of a tensor on `device`.

    Its `steps` may run once the device event `ready` has passed, and `future` gets their result.
    """

    steps: Steps[Any]
    device: torch.device
    ready: Any
    future: Future[Any]


def parse_policy(compression_params: Compression | None) -> CompressionPolicy:
    """Parse the hook's compression settings into a policy in which NaN and Inf propagate by default.

    Raises ParameterError or UnknownNameError as `KVStore.set_gradient_compression` does. ParameterError is also raised
    if no codec is given, or if the codec needs servers.
    """
    policy = CompressionPolicy.parse(propagating(compression_params))
    if policy.default is None:
        raise refused("compression_params", None, "a codec such as {'type': 'auto'}")
    if make_codec(policy.default).accumulates:
        raise refused(
            "compression_params",
            policy.default.type,
            "another codec, or comm_hook: this codec needs servers to keep its running sums",
        )
    policy.check_without_servers("the DDP hook")
    return policy


class Reducer:
    """Averages flat tensors over all ranks. Every rank must submit the same gradients in the same order.

    The all-reduces begin in that order. Where the channel allows it, one that waits for other ranks lets later ones
    run. After any error other than NonFiniteError the ranks are out of step, so every later tensor fails with that
    error too.
    """

    def __init__(
        self,
        policy: CompressionPolicy,
        rank: int,
        world_size: int,
        machine: Machine | None = None,
        exempt: Collection[str] = (),
        remedy: str = "",
    ) -> None:
        """Create the reducer with an empty plan and a single-thread executor. Nothing is sent yet.

        Without a `machine`, the layout is flat: each rank counts as a machine. `exempt` names the uncompressed
        parameters, and `remedy` is appended to the message about identical batches. Raises ParameterError if the codec
        does not suit this many ranks.
        """
        assert policy.default is not None
        policy.check_workers(world_size)

        self._policy = policy
        self._params: Params = policy.default
        self._exempt = exempt
        self._rank = rank
        self._machine = machine

        self._layout = RailLayout.flat(world_size)
        if machine is not None:
            self._layout = machine.layout

        # This rank encodes as its machine's index, and its rail is its index within the machine.
        self._sender, self._rail = self._layout.place(rank)
        self._plan = PiecePlan(self._params, len(self._layout.machines), rails=self._layout.rails)
        self._memory = PieceMemory()
        self._has_feedback = has_feedback(self._params)
        self.discards = DiscardedGradients(partial(Reducer._feedback_of, weakref.proxy(self)), sees_all_steps=False)

        self._thread = ThreadPoolExecutor(1, thread_name_prefix="gradkv-all-reduce")
        self._connect: Callable[[], BaseChannel] | None = None
        self._channel: BaseChannel | None = None
        self._streams: dict[torch.device, Any] = {}

        self._batches = BatchCache()
        self._fingerprints = FingerprintExchange(world_size, remedy)

        self._segment = 0
        """The elements in a segment of the host coder, on which the ranks agree in `_compare`."""
        self._share_bytes = 0
        """The uncompressed bytes of all pieces that this rank's rail has carried."""
        self._wait_seconds = 0.0

        self._warm = False
        self._settings_checked = False
        self._all_on_devices = False
        self._failure: KVStoreError | None = None

        if machine is not None:
            weakref.finalize(self, machine.close)

    @property
    def bytes_sent(self) -> int:
        """The bytes sent to other machines, including headers. In a flat layout, the bytes sent to other ranks."""
        channel = self._channel
        if self._machine is not None:
            channel = self._machine.rail
        if channel is None:
            return 0
        return channel.bytes_sent

    def stats(self) -> dict[str, Any]:
        """Return `sent_bytes`, `raw_bytes` and `wait_seconds` under 'total', as `CodecHook.stats` does.

        `raw_bytes` is what a ring all-reduce among M machines would send: 2 (M - 1) / M times the uncompressed bytes of
        this rank's rail. `wait_seconds` counts only the time in `wait`.
        """
        machines = len(self._layout.machines)

        # A ring all-reduce among M machines sends 2 (M - 1) / M times the data.
        raw_bytes = 2 * (machines - 1) * self._share_bytes // machines
        return {"total": {"raw_bytes": raw_bytes, "sent_bytes": self.bytes_sent, "wait_seconds": self._wait_seconds}}

    def wait(self, job: Future[None]) -> None:
        """Wait for a future of `submit`, and add the time to `wait_seconds` in `stats`. Raises the future's error."""
        start = time.perf_counter()
        job.result()
        self._wait_seconds += time.perf_counter() - start

    def connect_by(self, connect: Callable[[], BaseChannel]) -> None:
        """Set the function that the background thread calls, on first use, to open its channel among all ranks."""
        self._connect = connect

    def submit(self, flat: Tensor, gradients: Sequence[GradientSpec]) -> Future[None]:
        """Start replacing `flat` by its mean over all ranks, after the work queued on the current stream.

        In a flat layout, this returns at once. Otherwise it issues the reduce-scatter within the machine, and waits for
        other machines only in the first steps, while the ranks compare settings and gradients.

        When the returned future is done, the device has finished too, so any stream may read the result. It can fail
        with:
            PeerLostError, OperationTimeoutError: Another rank has ended, or does not take part.
            MismatchError: The ranks have different settings, models or states.
            NonFiniteError: Some rank has NaN or Inf, with 'on_nonfinite': 'refuse'.
            CheckpointError: The loaded state is another model's.
        """
        self.discards.before_exchange(gradient.name for gradient in gradients)
        return self._start_after(lambda: self._begin(flat, gradients), flat.device)

    def submit_rows(self, name: str, gradient: Tensor) -> Future[Tensor]:
        """Start averaging a sparse gradient, uncompressed. Return a future of the mean, as a new tensor.

        The errors are those of `submit`.
        """
        return self._start_after(lambda: self._begin_rows(name, gradient), gradient.device)

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of the state, which `torch.load` can read with its defaults. Call this between steps."""
        self.discards.check()
        return SavedReducerState.of(
            self._params.type, self._rank, self._layout, self._plan.entries, self._memory
        ).as_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Replace the plan and the residuals by a saved state. Every rank must call this.

        Nothing is sent here, but the ranks compare their settings again at the next `submit`.

        Raises CheckpointError, and changes nothing, if the state does not fit.
        """
        entries, self._memory = SavedReducerState.parse(state, self._params.type).restore(self._rank, self._layout)
        self._plan = PiecePlan(self._params, self._plan.machines, entries, self._layout.rails)
        self._settings_checked = False
        self.discards.forget()

    def _feedback_of(self, name: str) -> Feedback | None:
        """Return the state that the codec keeps for the pieces of a parameter, or None if it keeps none."""
        if not self._has_feedback or name not in self._plan.entries:
            return None
        keys = memory_keys(name, len(self._plan.entries[name].cuts))
        return Feedback(partial(self._memory.copy_of, keys), partial(self._memory.roll_back, keys))

    def _begin(self, flat: Tensor, gradients: Sequence[GradientSpec]) -> Steps[None]:
        """Run the calling thread's part of `submit`, and return the steps for the background thread.

        This plans the round, starts any pending comparisons, and reduce-scatters within the machine.
        """
        # Read both facts before `next_round`, which cuts the gradients and counts the round.
        has_uncut = any(map(self._plan.is_uncut, gradients))
        settings = None
        if not self._settings_checked:
            settings = settings_of(self._params, self._exempt, gradients, self._plan.entries)

        pieces = self._plan.next_round(gradients)
        self._settings_checked = True

        own_pieces = [piece for piece in pieces if piece.rail == self._rail]
        self._share_bytes += sum(piece.n for piece in own_pieces) * flat.element_size()

        # In the first steps, the ranks compare their settings and gradients.
        if self._machine is None:
            if settings or not self._fingerprints.is_done:  # Queued comparisons may still change what it `wants`.
                self._start(self._compare(flat, gradients, settings), flat.device)
        elif settings or self._fingerprints.wants(gradients):
            # Wait for the result, because a mismatch would garble the reduce-scatter, or abort the process.
            self._start(self._compare(flat, gradients, settings), flat.device).result()

        # State that was loaded from another layout can be assigned to pieces only now that they are cut.
        if has_uncut:
            self._inherit(gradients, pieces, own_pieces)
        if self._machine is not None:
            self._machine.reduce_scatter(flat, pieces)
        return self._average(flat, gradients, pieces)

    def _begin_rows(self, name: str, gradient: Tensor) -> Steps[Tensor]:
        """Sum a sparse gradient within the machine, count its bytes, and return the background thread's steps.

        A flat layout has no such sum, and only the first rail counts the bytes.
        """
        if self._machine is not None:
            gradient = self._machine.sum_rows(name, gradient)
        if self._rail == 0:
            self._share_bytes += sum(part.nbytes for part in indices_and_values(gradient))
        return self._average_rows(name, gradient)

    def _inherit(
        self, gradients: Sequence[GradientSpec], pieces: Sequence[TensorPiece], own_pieces: Sequence[TensorPiece]
    ) -> None:
        """Move the residuals and momentum that were loaded from another layout into this rank's `own_pieces`.

        They are summed within the machine, just as gradients are.
        """
        for part in UNSENT:
            flat = self._memory.take_whole(part, gradients)
            if self._machine is not None and self._machine.any(flat is not None):
                if flat is None:  # The sum needs every rank of the machine.
                    flat = torch.zeros(sum(piece.n for piece in pieces))
                self._machine.reduce_scatter(flat, pieces)
            if flat is not None:
                self._memory.put(part, flat, own_pieces)

    def _start_after(self, begin: Callable[[], Steps[T]], device: torch.device) -> Future[T]:
        """Call `begin` in this thread, queue the steps that it returns, and return their future.

        If `begin` raises, or an earlier all-reduce has failed, the future gets that error in its turn.
        """
        if self._failure is not None:
            return self._start(_raising(self._failure), device)
        try:
            steps = begin()
        except Exception as error:
            steps = _raising(error)
        return self._start(steps, device)

    def _start(self, steps: Steps[T], device: torch.device) -> Future[T]:
        """Queue `steps` on the background thread, after the device's current work, and return their future."""
        job = _ReduceTask(steps, device, _queued_work(device), Future())
        self._thread.submit(self._advance, job)
        return job.future

    def _advance(self, job: _ReduceTask) -> None:
        """Run a job in the background thread until it ends or has to wait. The awaited future then requeues it.

        When the job ends, its own future gets the result or the error. An error other than NonFiniteError fails the
        whole reducer.
        """
        try:
            if self._failure is not None:
                raise self._failure.fresh()
            with self._on_stream(job.device, job.ready) as stream:
                arrival, result = _run_until_waiting(job.steps)

                # The job has ended. Its future promises that the device has finished too.
                if arrival is None and stream is not None:
                    stream.synchronize()
        except Exception as error:
            job.steps.close()
            if self._failure is None and not isinstance(error, NonFiniteError):
                self._fail(error)
            job.future.set_exception(error)
            return

        if arrival is None:
            job.future.set_result(result)
        else:
            arrival.add_done_callback(lambda _: self._resume(job))

    def _resume(self, job: _ReduceTask) -> None:
        """Queue a job again after its messages have arrived, or fail it if the background thread has shut down."""
        try:
            self._thread.submit(self._advance, job)
        except RuntimeError as error:  # The interpreter is exiting.
            job.future.set_exception(error)

    def _fail(self, error: Exception) -> None:
        """Record `error` for all later calls, and close the channels, so that the other ranks fail too.

        A copy of a `KVStoreError` is kept, and any other error is wrapped in one. The machine is closed with `abort`,
        and the frames of the traceback are cleared, so that nothing keeps gloo's connections open.
        """
        if isinstance(error, KVStoreError):
            self._failure = error.fresh()
        else:
            self._failure = KVStoreError(f"an earlier all-reduce failed: {error!r}")

        # Gloo closes its connections only when nothing refers to them.
        traceback.clear_frames(error.__traceback__)
        if self._channel is not None:
            self._channel.close()
        if self._machine is not None:
            self._machine.close(abort=True)

    def _compare(self, flat: Tensor, gradients: Sequence[GradientSpec], settings: Settings | None) -> Steps[None]:
        """Compare the `settings`, if given, and the gradients' fingerprints with the other ranks.

        This is a generator for the background thread. The fingerprints are compared only if the check still `wants`
        this bucket.

        Along with the settings, the ranks agree on the segment size, and on whether to encode on their devices.
        """
        channel = self._open()
        rail = self._rail_channel()
        if settings:
            channel.check_settings("the gradient hook", settings)

            # The size is gathered as an int32, so it is capped. A rank without a rail proposes 0.
            segment = 0
            if rail is not None:
                segment = int(min(rail.segment_elements(), 2**30))
            on_devices, sizes = zip(*channel.all_gather_numbers([encodes_on_device(flat), segment]), strict=True)

            # The two coders frame their messages differently, so all ranks use the host coder if one has to.
            self._all_on_devices = all(on_devices)
            self._segment = max(sizes)

        if self._fingerprints.wants(gradients):
            self._fingerprints.compare(channel, flat, gradients)
        yield None

    def _average_rows(self, name: str, gradient: Tensor) -> Steps[Tensor]:
        """Return a sparse gradient's mean over all ranks, through the machine's first rail or the flat channel."""
        if self._machine is not None:
            return (yield from self._machine.mean_of_rows(name, gradient))
        return (yield from mean_of_rows(name, gradient, self._open()))

    def _average(self, flat: Tensor, gradients: Sequence[GradientSpec], pieces: Sequence[TensorPiece]) -> Steps[None]:
        """Run the compressed all-reduce of `flat`, in place, with the device coder if possible or else on the host.

        Raises NonFiniteError if a rank had NaN or Inf and `on_nonfinite` is 'refuse'.
        """
        coder: PieceCoder
        machines = self._plan.machines
        if self._all_on_devices and not flat.is_cpu and supports(self._params, gradients[0].dtype):
            values = flat
            min_segment = least_segment(pieces)
            coder = DeviceCoder(flat, self._memory, self._batches, self._sender, machines)
        else:
            values = flat.cpu()
            min_segment = self._segment
            self._warm_up()
            coder = HostCoder(values, self._memory, self._policy.watch, self._sender, machines)

        # A segment has a share for each rail.
        segment_list = segments(pieces, machines, min_segment * self._layout.rails)
        yield from all_reduce(segment_list, coder, self._rail_channel(), self._machine)
        if values is not flat:
            flat.copy_(values)

        nonfinite_machine = coder.finish()
        if nonfinite_machine is not None and self._params.on_nonfinite == "refuse":
            ranks = self._layout.machines[nonfinite_machine]
            raise NonFiniteError(
                f"the gradient of rank {' or '.join(map(str, ranks))} holds NaN or infinity, among the parameters "
                f"{gradients[0].name!r} to {gradients[-1].name!r}; set on_nonfinite='propagate' to allow it",
                rank=ranks[0],
            )

    def _open(self) -> BaseChannel:
        """Return the channel among all ranks, and open it on first use with the function from `connect_by`.

        It is closed when the reducer is freed.
        """
        if self._channel is None:
            assert self._connect is not None
            self._channel = self._connect()
            weakref.finalize(self, self._channel.close)
        return self._channel

    def _rail_channel(self) -> BaseChannel | None:
        """Return the channel for compressed messages: this rank's rail, if any, or in a flat layout all ranks."""
        if self._machine is None:
            return self._open()
        return self._machine.rail

    def _warm_up(self) -> None:
        """Warm up the host's codec kernels on the first call. Only rank 0 announces it."""
        if not self._warm:
            warm_up(self._policy, announce=self._rank == 0)
            self._warm = True

    @contextmanager
    def _on_stream(self, device: torch.device, ready: Any) -> Iterator[Any]:
        """Run the block on this thread's own stream of `device`, after the event `ready`, and yield that stream.

        The stream runs alongside backward's. For a device without streams, this yields None.
        """
        module = _stream_module(device)
        if module is None:
            yield None
            return

        module.set_device(device)
        if device not in self._streams:
            self._streams[device] = module.Stream(device)
        stream = self._streams[device]
        stream.wait_event(ready)
        with module.stream(stream):
            yield stream


def _raising(error: Exception) -> Steps[Any]:
    """Return steps that yield once, and then raise `error`."""
    yield None
    raise error


def _run_until_waiting[T](steps: Steps[T]) -> tuple[Future[Any] | None, T | None]:
    """Advance `steps`. Return (future, None) at the first unfinished future, or (None, result) at their end."""
    try:
        while True:
            arrival = next(steps)
            if arrival is not None and not arrival.done():
                return arrival, None
    except StopIteration as end:
        return None, end.value


def _queued_work(device: torch.device) -> Any:
    """Record and return an event on the device's current stream, or return None if it has no streams."""
    module = _stream_module(device)
    if module is None:
        return None
    return module.current_stream(device).record_event()


def _stream_module(device: torch.device) -> Any:
    """Return the module with the streams of a device, such as `torch.cuda`, or None if it has none."""
    module = getattr(torch, device.type, None)
    if device.type == "cpu" or not hasattr(module, "Stream") or not hasattr(module, "current_stream"):
        return None
    return module
