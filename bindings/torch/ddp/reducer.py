"""Runs the compressed all-reduce of flat tensors in a background thread, and owns its state."""

from __future__ import annotations

import math
import traceback
import weakref
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, NamedTuple, TypeVar

import torch
from kvstore.bindings.torch.ddp.all_reduce import Coder, all_reduce
from kvstore.bindings.torch.ddp.channel import BaseChannel, Steps, begin_connecting, timeout_of
from kvstore.bindings.torch.ddp.device import Batches, DeviceCoder
from kvstore.bindings.torch.ddp.host import HostCoder
from kvstore.bindings.torch.ddp.plan import Gradient, Piece, Plan, segments
from kvstore.bindings.torch.ddp.state import Memory, Saved
from kvstore.bindings.torch.ddp.streams.connect import fastest
from kvstore.bindings.torch.parameters import refused
from kvstore.bindings.torch.sparse.all_gather import mean_of_rows
from kvstore.bindings.torch.store import Compression, propagating
from kvstore.compression.batched.slots import supports
from kvstore.compression.codec import Params
from kvstore.compression.kernels.choose import encodes_on_device
from kvstore.compression.policy import CompressionPolicy, policy_to_json, warm_up
from kvstore.compression.registry import make_codec
from kvstore.errors import KVStoreError, MismatchError, NonFiniteError
from torch import Tensor

T = TypeVar("T")


class _Job(NamedTuple):
    """The all-reduce of one tensor on `device`, which may begin after the event `ready`."""

    steps: Steps[Any]
    device: torch.device
    ready: Any
    future: Future[Any]


def parse_policy(compression_params: Compression | None) -> CompressionPolicy:
    """Raises ParameterError or UnknownNameError as `KVStore.set_gradient_compression`, also if servers are needed."""
    policy = CompressionPolicy.parse(propagating(compression_params))
    if policy.default is None:
        raise refused("compression_params", None, "a codec such as {'type': 'auto'}")
    if make_codec(policy.default).accumulates:
        raise refused("compression_params", policy.default.type, "another codec, or comm_hook: servers keep its sums")
    return policy


class Reducer:
    """Averages flat tensors over all ranks. Every rank submits the same gradients in the same order.

    Tensors begin in that order. Where the channel allows it, one that waits for other ranks lets later ones run.
    After an error other than NonFiniteError the ranks are out of step, so every later tensor fails with it too.
    """

    def __init__(self, policy: CompressionPolicy, rank: int, world_size: int) -> None:
        """Raises ParameterError if the codec does not suit this many ranks."""
        assert policy.default is not None
        policy.check_workers(world_size)
        self._policy = policy
        self._params: Params = policy.default
        self._rank = rank
        self._plan = Plan(self._params, world_size)
        self._memory = Memory()
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="gradkv-all-reduce")
        self._connect: Callable[[], BaseChannel] | None = None
        self._channel: BaseChannel | None = None
        self._streams: dict[torch.device, Any] = {}
        self._batches = Batches()
        self._segment = math.inf
        self._warm = False
        self._agreed = False
        self._all_on_devices = False
        self._failure: KVStoreError | None = None

    @property
    def bytes_sent(self) -> int:
        """The bytes that this rank has sent to other ranks, headers included."""
        return 0 if self._channel is None else self._channel.bytes_sent

    def connect(self, group: Any, device: torch.device) -> None:
        """Begin to connect the ranks of a process group, unless that has happened. Does not wait for them."""
        if self._connect is None:
            connect, timeout = begin_connecting(group, device), timeout_of(group, device)
            self.connect_by(lambda: fastest(connect(), timeout))

    def connect_by(self, connect: Callable[[], BaseChannel]) -> None:
        """Set the function by which the background thread gets its channel."""
        self._connect = connect

    def submit(self, flat: Tensor, gradients: Sequence[Gradient]) -> Future[None]:
        """Begin to replace `flat` by its mean, after what the current stream has queued. Returns at once.

        When the future is done the device has finished too, so any stream may read the result. Its errors:
            PeerLostError, OperationTimeoutError: another rank has ended, or does not take part.
            MismatchError: the ranks have different settings, models or states.
            NonFiniteError: NaN or infinity on some rank, with 'on_nonfinite': 'refuse'.
            CheckpointError: the loaded state is another model's.
        """
        return self._start(self._average(flat, gradients), flat.device)

    def submit_rows(self, name: str, gradient: Tensor) -> Future[Tensor]:
        """As `submit`, for a sparse gradient. It is sent uncompressed, and the future has the mean as a new tensor."""
        return self._start(self._average_rows(name, gradient), gradient.device)

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of the state, which `torch.load` can read with its defaults. Call it between steps."""
        plan = self._plan
        return Saved.of(self._params.type, self._rank, plan.world_size, plan.entries, self._memory).as_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from a state, on every rank. Raises CheckpointError, and changes nothing, if it does not fit."""
        world_size = self._plan.world_size
        entries, self._memory = Saved.parse(state, self._params.type).restore(self._rank, world_size)
        self._plan, self._agreed = Plan(self._params, world_size, entries), False

    def _start(self, steps: Steps[T], device: torch.device) -> Future[T]:
        job = _Job(steps, device, _queued_work(device), Future())
        self._thread.submit(self._advance, job)
        return job.future

    def _advance(self, job: _Job) -> None:
        """Run a job until it ends, or until it waits for messages: their arrival schedules it again."""
        try:
            if self._failure is not None:
                raise self._failure.fresh()
            with self._on_stream(job.device, job.ready):
                arrival, result = _run_until_waiting(job.steps)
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

    def _resume(self, job: _Job) -> None:
        try:
            self._thread.submit(self._advance, job)
        except RuntimeError as error:  # the interpreter is exiting
            job.future.set_exception(error)

    def _fail(self, error: Exception) -> None:
        unknown = KVStoreError(f"an earlier all-reduce failed: {error!r}")
        self._failure = error.fresh() if isinstance(error, KVStoreError) else unknown
        traceback.clear_frames(error.__traceback__)  # gloo closes its connections only when nothing refers to them
        if self._channel is not None:
            self._channel.close()

    def _average_rows(self, name: str, gradient: Tensor) -> Steps[Tensor]:
        return (yield from mean_of_rows(name, gradient, self._open()))

    def _average(self, flat: Tensor, gradients: Sequence[Gradient]) -> Steps[None]:
        channel = self._open()
        pieces = self._plan.next_round(gradients)
        if not self._agreed:
            self._agree(channel, pieces, encodes_on_device(flat))
        coder: Coder
        if self._all_on_devices and not flat.is_cpu and supports(self._params, gradients[0].dtype):
            values, least = flat, math.inf
            coder = DeviceCoder(flat, self._memory, self._batches, self._rank, channel.world_size)
        else:
            values, least = flat.cpu(), self._segment
            self._warm_up()
            coder = HostCoder(values, self._memory, self._policy.watch, self._rank, channel.world_size)
        yield from all_reduce(segments(pieces, channel.world_size, least), coder, channel)
        if values is not flat:
            flat.copy_(values)
        if self._params.on_nonfinite == "refuse" and (nonfinite := coder.nonfinite_rank()) is not None:
            raise NonFiniteError(
                f"the gradient of rank {nonfinite} holds NaN or infinity, among the parameters {gradients[0].name!r} "
                f"to {gradients[-1].name!r}; set on_nonfinite='propagate' to allow it", rank=nonfinite,
            )  # fmt: skip

    def _open(self) -> BaseChannel:
        if self._channel is None:
            assert self._connect is not None
            self._channel = self._connect()
            weakref.finalize(self, self._channel.close)
            self._segment = self._channel.segment_elements()
        return self._channel

    def _warm_up(self) -> None:
        if not self._warm:
            warm_up(self._policy, announce=self._rank == 0)
            self._warm = True

    def _agree(self, channel: BaseChannel, pieces: Sequence[Piece], on_device: bool) -> None:
        """Compare settings and plans with all ranks: a difference would garble gradients, or abort the process."""
        plan = [(piece.key, piece.n, piece.owner, piece.params.type, piece.round) for piece in pieces]
        own = [zlib.crc32(text.encode()) >> 1 for text in (policy_to_json(self._policy), repr(plan))]
        found = channel.all_gather([*own, on_device])
        for rank, (settings, planned, _) in enumerate(found):
            if [settings, planned] != own:
                what = "compression_params" if settings != own[0] else "parameters, `exempt` patterns or loaded states"
                text = f"rank {rank} and rank {self._rank} have different {what}: they must be the same on every rank"
                raise MismatchError(text, rank=rank)
        # The two coders frame their messages differently, so all ranks use the host's if one has to.
        self._agreed, self._all_on_devices = True, all(other for _, _, other in found)

    @contextmanager
    def _on_stream(self, device: torch.device, ready: Any) -> Iterator[None]:
        """Work on a stream of this thread, beside backward's, from the event `ready` until the device has finished."""
        module = _stream_module(device)
        if module is None:
            yield
            return
        module.set_device(device)
        if device not in self._streams:
            self._streams[device] = module.Stream(device)
        stream = self._streams[device]
        stream.wait_event(ready)
        with module.stream(stream):
            yield
        stream.synchronize()


def _run_until_waiting(steps: Steps[T]) -> tuple[Future[Any] | None, T | None]:
    """Return the future that the steps have to wait for, or else their result."""
    try:
        while (arrival := next(steps)) is None or arrival.done():
            pass
    except StopIteration as end:
        return None, end.value
    return arrival, None


def _queued_work(device: torch.device) -> Any:
    """Return an event after what the device's current stream has queued, or None if it has no streams."""
    module = _stream_module(device)
    return None if module is None else module.current_stream(device).record_event()


def _stream_module(device: torch.device) -> Any:
    """Return the module with the streams of a device, such as `torch.cuda`, or None if it has none."""
    module = None if device.type == "cpu" else getattr(torch, device.type, None)
    return module if hasattr(module, "Stream") and hasattr(module, "current_stream") else None
