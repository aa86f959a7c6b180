"""`codec_hook`: a compressed all-reduce for DistributedDataParallel that needs no servers."""

from __future__ import annotations

import logging
import os
import sys
import time
import weakref
from collections.abc import Mapping
from concurrent import futures
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from kvstore.bindings.torch.communication.muon import MuonWatcher
from kvstore.bindings.torch.communication.store import Compression
from kvstore.bindings.torch.ddp.buckets import Names, Patterns, hook_factory
from kvstore.bindings.torch.ddp.connect import connect
from kvstore.bindings.torch.ddp.job.average import JobAverage, check_ddp
from kvstore.bindings.torch.ddp.job.job import Job, find_job, has_other_workers, job_to_average_over
from kvstore.bindings.torch.ddp.reduce.reducer import Reducer, parse_policy
from kvstore.bindings.torch.ddp.reduce.state import Saved
from kvstore.bindings.torch.internals import at_end_of_pass, comm_hooks, is_computing_gradients, is_in_backward
from kvstore.bindings.torch.model.parameters import refused
from kvstore.compression.policy import AUTO
from kvstore.compression.registry import codec_fields
from kvstore.errors import ConfigError, NotSupportedError
from torch import Tensor, nn
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

log = logging.getLogger("kvstore")


@hook_factory
def codec_hook(
    compression_params: Compression = AUTO,
    process_group: Any = None,
    *,
    model: nn.Module | None = None,
    exempt: Patterns = (),
) -> CodecHook:
    """Return a hook that averages each bucket over a process group by a compressed all-reduce::

        ddp = torch.nn.parallel.DistributedDataParallel(net)
        ddp.register_comm_hook(None, codec_hook())

    The ranks of each machine sum their gradients uncompressed, and each encodes a share of the sum for the other
    machines. In a job on one machine, each rank compresses its own gradients.

    Under `gradkv launch -- torchrun --standalone`, each machine has a process group of its own. The hook then averages
    over all machines through the job's store, and gives them the first one's weights before the first forward pass.
    Shard the data by `rank_in_job`.

    Results are bit-identical on all ranks. NaN and infinity propagate, as in plain DDP. Create one hook per model; the
    process group need not exist yet. `codec_hook(process_group, compression_params)` works too.

    Args:
        compression_params: the default sends two bits per element. `gradkv codecs` lists the others.
        process_group: the one that DDP uses, of any backend. None: that of `model` if it is a DDP, else the default.
        model: the module that is trained, or its DDP wrapper. It gives parameters their names.
        exempt: shell patterns such as 'lm_head.*'. Parameters of `model` whose names match are sent uncompressed.

    Raises:
        ParameterError, UnknownNameError: as `KVStore.set_gradient_compression`; also for codecs that need servers, and
            for a pattern that matches nothing.
        PeerLostError, OperationTimeoutError: (from `backward`) another rank has exited, or does not participate.
        MismatchError: (from `backward`) the ranks differ in these arguments, or in the states that they loaded.
        NonFiniteError: (from `backward`, on all ranks) with 'on_nonfinite': 'refuse', NaN or infinity in a gradient of
            one rank. DDP cannot continue after that.
        NotSupportedError, CheckpointError: (from the first forward pass under `gradkv launch`) the job's machines may
            change or it has periodic checkpoints; the machines have loaded different checkpoints.
    """
    if isinstance(process_group, Mapping | str) and not isinstance(compression_params, Mapping | str):
        compression_params, process_group = process_group, compression_params
    if process_group is None and isinstance(model, DistributedDataParallel):
        process_group = model.process_group
    hook = CodecHook(compression_params, process_group, Names(model, exempt), model)
    _warn_of_lightning_on_cpus()
    return hook


def _warn_of_lightning_on_cpus() -> None:
    """Lightning drops the hook without calling it, so the only chance to say so is when it is made."""
    imported = any(name in sys.modules for name in ("lightning.pytorch", "pytorch_lightning"))
    if imported and not dist.is_initialized() and not torch.cuda.is_available():
        log.warning(
            "without CUDA, Lightning ignores DDPStrategy(ddp_comm_hook=...) and sends uncompressed gradients: use "
            "Trainer(callbacks=[kvstore.bindings.lightning.CompressionCallback()]), which works on every device"
        )


class CodecHook:
    """What `codec_hook` returns: a communication hook for DDP, with the state that a resumed run needs."""

    def __init__(
        self, compression_params: Compression, process_group: Any, names: Names, model: nn.Module | None = None
    ) -> None:
        """`model`: as for `codec_hook`."""
        self._policy = parse_policy(compression_params)
        if process_group is not None and not isinstance(process_group, dist.ProcessGroup):
            raise refused(
                "process_group", repr(process_group), "a process group of which this rank is a member, or None"
            )
        assert self._policy.default is not None
        self.__name__ = self.__qualname__ = "codec_hook"  # DDP and Lightning read these
        self._compression_params = codec_fields(compression_params)
        self._given_group = self._group = process_group
        self._names = names
        self._loaded = Saved(self._policy.default.type)
        self._reducer: Reducer | None = None
        self._jobs: list[futures.Future[None]] = []
        self._wait_seconds = 0.0
        self._muon_watcher: MuonWatcher | None = None
        if dist.is_initialized():
            self._policy.check_workers(dist.get_world_size(process_group))
        self._model = None if model is None else weakref.ref(model)
        self._job_average: JobAverage | None = None
        self._is_average_queued = False
        self._watcher = _ForwardWatcher(self) if has_other_workers() else None
        """Under `gradkv launch`, until it is known whether the process group is the whole job."""

    def __call__(self, state: Any, bucket: Any) -> Any:
        """Begin the all-reduce of a bucket. As in PyTorch's own hooks, `state` may be the process group."""
        flat = bucket.buffer()
        if self._watcher is not None:
            self._check_unseen_wrapper(state)
        if self._job_average is not None:
            return self._defer_to_end_of_backward(bucket)
        if flat.is_sparse:
            name = self._names.name(*bucket.parameters())
            job: futures.Future[Any] = self._connected(state, flat).submit_rows(name, flat.detach())
        else:
            flat, gradients = self._names.read(bucket)
            job = self._connected(state, flat).submit(flat, gradients)
        self._jobs = [*(other for other in self._jobs if not other.done() or other.exception()), job]
        if bucket.is_last():
            self._finish_step(flat.device)
        return _torch_future(job, bucket.buffer())

    __call__.__annotations__.clear()  # DDP compares annotations with its own types, and fails where they are text

    @property
    def bytes_sent(self) -> int:
        """The bytes that this rank has sent to other machines, headers included. On one machine: to other ranks."""
        return 0 if self._reducer is None else self._reducer.bytes_sent

    def stats(self) -> dict[str, Any]:
        """Return this rank's counters since the hook was created, under 'total' as in `KVStore.stats`.

        `sent_bytes` is `bytes_sent`. `raw_bytes` is what an uncompressed ring all-reduce between the machines would
        have sent for this rank's share. The sums over a machine's ranks are that machine's traffic.
        `wait_seconds` is how long backward passes waited for the all-reduce after they had computed all gradients.
        """
        total = {"raw_bytes": 0, "sent_bytes": 0} if self._reducer is None else self._reducer.stats()["total"]
        return {"total": total | {"wait_seconds": self._wait_seconds}}

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of the state, for `torch.save`. Call it between steps.

        With the default codec it is small, and any rank's state serves all ranks. With error feedback or `momentum`
        it holds tensors of the model's size, and each rank has to save its own.
        """
        return self._loaded.as_dict() if self._reducer is None else self._reducer.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume from a `state_dict`, bit for bit. Call it on every rank.

        If the ranks are grouped into machines differently now, they take over the residuals, but the bits differ.

        Raises:
            CheckpointError: the state is damaged, or belongs to another codec or rank; nothing has changed. Another
                model's state raises it from `backward`, and so does another rank's if there is no process group yet.
        """
        if self._reducer is not None:
            self._reducer.load_state_dict(state)
            return
        loaded = Saved.parse(state, self._policy.all_params()[0].type)
        knows_rank = self._group is not None or (dist.is_initialized() and dist.get_world_size() == loaded.world_size)
        if knows_rank and self._watcher is None:
            loaded.check_owner(dist.get_rank(self._group), dist.get_world_size(self._group))
        self._loaded = loaded

    def __reduce__(self) -> tuple[Any, ...]:
        """Launchers that spawn processes copy the hook into them."""
        return CodecHook, (self._compression_params, self._given_group, self._names), self.state_dict()

    def __setstate__(self, state: Mapping[str, Any]) -> None:
        self.load_state_dict(state)

    def _start_without_ddp(self, model: nn.Module) -> None:
        """For frameworks, in a process that is a machine of a job. They call `_average_over_job` after backward."""
        job = find_job()
        assert job is not None
        self._start_in_job(job, model)

    def _before_forward(self, ddp: DistributedDataParallel) -> None:
        """If this wrapper has the hook, join the job's other machines, if there are any."""
        model = None if self._model is None else self._model()
        is_registered = any(hook is self for hook in comm_hooks(ddp))
        is_wrapped_by_script = bool(comm_hooks(ddp)) and any(part is model for part in ddp.modules())
        if not (is_registered or is_wrapped_by_script):
            return
        if (job := _job_around(ddp.process_group)) is not None:
            check_ddp(ddp)
            self._start_in_job(job, ddp)
        self._stop_watching()

    def _check_unseen_wrapper(self, state: Any) -> None:
        """DDP calls the hook, although `_before_forward` has not recognized its wrapper."""
        if _job_around(self._group_for(state)) is not None:
            raise ConfigError(
                "under `gradkv launch`, codec_hook has to give all machines the same weights before the first forward "
                "pass, but it did not find its model: pass codec_hook(model=ddp), and call ddp(...), not ddp.forward"
            )
        self._stop_watching()

    def _stop_watching(self) -> None:
        if self._watcher is not None:
            self._watcher.stop()
        self._watcher = None

    def _start_in_job(self, job: Job, model: nn.Module) -> None:
        names = Names(model) if self._names.is_numbered else self._names
        average = JobAverage(job, model, self._policy, names)
        rounds = max((parameter.round for parameter in self._loaded.parameters.values()), default=0)
        average.start(rounds)
        self._take(average.reducer, job.rank)
        self._job_average = average

    def _defer_to_end_of_backward(self, bucket: Any) -> Any:
        """Return the bucket as it is. DDP writes it back to the gradients, which are averaged after that."""
        if not is_in_backward():
            raise NotSupportedError("under `gradkv launch`, codec_hook does not work with DDP's join(): remove it")
        # In the first step of `static_graph`, DDP calls the hook after the last node, and no bucket may be the last.
        if (bucket.is_last() or not is_computing_gradients()) and not self._is_average_queued:
            self._is_average_queued = True
            at_end_of_pass(partial(at_end_of_pass, self._average_over_job))  # DDP queues its own callback in between
        unchanged: Any = Future()
        unchanged.set_result(bucket.buffer())
        return unchanged

    def _average_over_job(self) -> None:
        self._is_average_queued = False
        assert self._job_average is not None
        self._wait_seconds += self._job_average.average()
        if self._muon_watcher is not None:
            self._muon_watcher.backward_ended()

    def _connected(self, state: Any, flat: Tensor) -> Reducer:
        return self._reducer or self._start(state, flat.device)

    def _start(self, state: Any, device: torch.device) -> Reducer:
        self._group = self._group_for(state)
        channel, machine = connect(self._group, device)
        reducer = Reducer(self._policy, channel.rank, channel.size, machine, self._names.exempt)
        reducer.connect_by(lambda: channel)
        self._take(reducer, channel.rank)
        return reducer

    def _group_for(self, state: Any) -> Any:
        if self._group is not None:
            return self._group
        return state if isinstance(state, dist.ProcessGroup) else dist.group.WORLD

    def _take(self, reducer: Reducer, rank: int) -> None:
        reducer.load_state_dict(self._loaded.as_dict())
        self._reducer, self._loaded = reducer, Saved(self._loaded.codec)
        if rank == 0:
            self._muon_watcher = MuonWatcher(self._compression_params)

    def _finish_step(self, device: torch.device) -> None:
        """Called for the last bucket, when backward has computed all gradients."""
        jobs = self._jobs
        self._jobs = []
        if self._muon_watcher is not None:
            self._muon_watcher.backward_ended()
        if is_in_backward():  # under `join`, a rank without data calls hooks outside backward
            # This runs just before DDP waits for the futures, whose errors it would all turn into RuntimeError.
            at_end_of_pass(partial(self._check, jobs, device))

    def _check(self, jobs: list[futures.Future[None]], device: torch.device) -> None:
        if device.type == "cuda":  # the host runs ahead of backward's kernels, whose time is not communication
            torch.cuda.current_stream(device).synchronize()
        start = time.perf_counter()
        futures.wait(jobs)
        self._wait_seconds += time.perf_counter() - start
        for job in jobs:
            job.result()


class _ForwardWatcher:
    """Shows a hook each DDP wrapper that is called with gradients enabled. DDP does not tell hooks their model."""

    def __init__(self, hook: CodecHook) -> None:
        reference = weakref.ref(hook)

        @torch.compiler.disable  # type: ignore[untyped-decorator]
        def before_forward(module: nn.Module, _: Any) -> None:
            alive = reference()
            if alive is not None and isinstance(module, DistributedDataParallel) and torch.is_grad_enabled():
                alive._before_forward(module)

        handle = nn.modules.module.register_module_forward_pre_hook(before_forward)
        self.stop = weakref.finalize(hook, handle.remove)


def _job_around(group: Any) -> Job | None:
    """Return the job over whose machines a hook on this group has to average. Every rank of the group calls it."""
    if group.size() < dist.get_world_size():
        if os.environ.get("LOCAL_WORLD_SIZE") == str(dist.get_world_size()):
            raise NotSupportedError(
                f"DDP spans {group.size()} of this machine's {dist.get_world_size()} processes, but under `gradkv "
                "launch` codec_hook averages over whole machines: use DDP on all of them, or start all machines with "
                "`torchrun --nnodes`"
            )
        return None
    return job_to_average_over()


def _torch_future(job: futures.Future[Any], buffer: Tensor) -> Any:
    """Return a future of the buffer. It is chained by `then`, because DDP sees only errors raised there."""
    ended: Any = Future()

    def finish(_: object) -> Tensor:
        mean = job.result()  # a dense bucket is averaged in place
        return buffer if mean is None else mean

    result = ended.then(finish)
    job.add_done_callback(lambda _: ended.set_result(None))
    return result
