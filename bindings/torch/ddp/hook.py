"""`codec_hook`: a compressed all-reduce for DistributedDataParallel that needs no servers."""

from __future__ import annotations

import os
import time
import weakref
from collections.abc import Mapping
from concurrent import futures
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from kvstore.bindings.torch.communication.store import Compression
from kvstore.bindings.torch.ddp.buckets import ParameterNames, Patterns, hook_factory
from kvstore.bindings.torch.ddp.connect import connect
from kvstore.bindings.torch.ddp.job.average import JobAverage, check_ddp
from kvstore.bindings.torch.ddp.job.job import MachineInJob, find_job, has_other_workers, job_to_average_over
from kvstore.bindings.torch.ddp.optimizer_steps import OptimizerWatcher
from kvstore.bindings.torch.ddp.reduce.reducer import Reducer, parse_policy
from kvstore.bindings.torch.ddp.reduce.state import SavedReducerState
from kvstore.bindings.torch.internals import at_end_of_pass, comm_hooks, is_computing_gradients, is_in_backward
from kvstore.bindings.torch.model.parameters import refused
from kvstore.compression.policy import AUTO
from kvstore.compression.registry import codec_fields
from kvstore.errors import ConfigError, NotSupportedError
from torch import Tensor, nn
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel


@hook_factory
def codec_hook(
    compression_params: Compression = AUTO,
    process_group: Any = None,
    *,
    model: nn.Module | None = None,
    exempt: Patterns = (),
) -> CodecHook:
    """Return a DDP communication hook that averages the gradients by a compressed all-reduce, without servers.

    The ranks of each machine sum their gradients uncompressed, and each encodes a share of the sum for the other
    machines. In a job on one machine, each rank compresses its own gradients.

    Under `gradkv launch -- torchrun --standalone`, each machine has a process group of its own. The hook then averages
    over all machines through the job's store, and gives them the first machine's weights before the first forward pass.
    Shard the data by `rank_in_job`.

    Results are bit-identical on all ranks. NaN and infinity propagate, as in plain DDP. Create one hook per model; the
    process group need not exist yet. `codec_hook(process_group, compression_params)` works too.

    Args:
        compression_params: The codec: its name, or a mapping with its `type` and parameters, such as
            `{"type": "auto", "bits": 4}`. `gradkv codecs` lists the codecs. Default: `{"type": "auto"}`, which sends
            two bits per element.
        process_group: The group that DDP uses, of any backend. Default: None, which is the group of `model` if that is
            a DDP wrapper, and otherwise the default group.
        model: The module that is trained, or its DDP wrapper. It gives the parameters their names, which `exempt`
            needs. Default: None, which numbers them.
        exempt: One shell pattern or several, such as `"lm_head.*"`. Parameters whose names match are sent uncompressed.
            Default: ().

    Returns:
        The hook, for `register_comm_hook`. Its `state_dict()` and `load_state_dict(state)` save and restore the codec's
        state. `bytes_sent` and `stats()` report this rank's traffic.

    Raises:
        ParameterError: A parameter of the codec is invalid, the codec needs servers, or a pattern matches no parameter.
        UnknownNameError: The codec is not registered.
        PeerLostError: (from `backward`) Another rank has exited.
        OperationTimeoutError: (from `backward`) Another rank does not take part.
        MismatchError: (from `backward`) The ranks differ in these arguments, in the states that they loaded, or
            under `gradkv launch` in how they update the weights.
        ConfigError: (from `backward`) The ranks train on the same batches. (From the optimizer's first step) The
            codec's defaults do not suit the optimizer.
        NonFiniteError: (from `backward`, on all ranks) The codec has `"on_nonfinite": "refuse"`, and one rank's
            gradient has NaN or infinity. DDP cannot continue after that.
        NotSupportedError: (from the first forward pass under `gradkv launch`) The job's machines may change, or it has
            periodic checkpoints.
        CheckpointError: (from the first forward pass under `gradkv launch`) The machines have loaded different
            checkpoints.

    Example:
        # torchrun --standalone --nproc-per-node 2 example.py
        import torch
        from kvstore.bindings.torch import codec_hook

        torch.distributed.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(256, 256))
        hook = codec_hook()
        model.register_comm_hook(None, hook)
        optimizer = torch.optim.AdamW(model.parameters())

        for step in range(10):
            model(torch.randn(32, 256)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        print(hook.bytes_sent)
        torch.distributed.destroy_process_group()
    """
    # The first two arguments may come in either order.
    if isinstance(process_group, Mapping | str) and not isinstance(compression_params, Mapping | str):
        compression_params, process_group = process_group, compression_params
    if process_group is None and isinstance(model, DistributedDataParallel):
        process_group = model.process_group

    return CodecHook(compression_params, process_group, ParameterNames(model, exempt), model)


class CodecHook:
    """The DDP communication hook that `codec_hook` returns, with the codec state that a resumed run needs.

    It connects to the other ranks when DDP passes it the first bucket. Under `gradkv launch`, it joins the job before
    the first forward pass, and averages all gradients at the end of each backward pass.
    """

    def __init__(
        self, compression_params: Compression, process_group: Any, names: ParameterNames, model: nn.Module | None = None
    ) -> None:
        """Validate the arguments of `codec_hook`, without communicating.

        `model` is the trained module or its DDP wrapper. It is kept by weak reference, to recognize the wrapper later.
        Under `gradkv launch` with other workers, this also registers a global forward pre-hook.
        """
        self._policy = parse_policy(compression_params)
        if process_group is not None and not isinstance(process_group, dist.ProcessGroup):
            raise refused(
                "process_group", repr(process_group), "a process group of which this rank is a member, or None"
            )
        assert self._policy.default is not None

        # DDP and Lightning read these names.
        self.__name__ = self.__qualname__ = "codec_hook"
        self._compression_params = codec_fields(compression_params)
        self._given_group = self._group = process_group
        self._names = names
        self._loaded = SavedReducerState(self._policy.default.type)

        # The reducer, which runs the compressed all-reduces, is created with the first bucket. `_jobs` has their
        # futures.
        self._reducer: Reducer | None = None
        self._jobs: list[futures.Future[None]] = []
        self._wait_seconds = 0.0
        self._optimizers: OptimizerWatcher | None = None

        if dist.is_initialized():
            self._policy.check_workers(dist.get_world_size(process_group))

        self._model = None if model is None else weakref.ref(model)
        self._job_average: JobAverage | None = None
        self._is_average_queued = False
        self._watcher = _ForwardWatcher(self) if has_other_workers() else None
        """Watches forward passes under `gradkv launch`, until it is known whether the process group is the whole job.
        """

    def __call__(self, state: Any, bucket: Any) -> Any:
        """Begin the all-reduce of a DDP bucket, and return a future of its mean.

        As in PyTorch's own hooks, `state` may be the process group. Under `gradkv launch`, the bucket is returned
        unchanged, and the gradients are averaged at the end of backward.
        """
        flat = bucket.buffer()
        if self._watcher is not None:
            self._check_unseen_wrapper(state)
        if self._job_average is not None:
            return self._defer_to_end_of_backward(bucket)

        # A sparse gradient has a bucket of its own.
        if flat.is_sparse:
            name = self._names.name(*bucket.parameters())
            job: futures.Future[Any] = self._connected(state, flat).submit_rows(name, flat.detach())
        else:
            flat, gradients = self._names.read(bucket)
            job = self._connected(state, flat).submit(flat, gradients)
            assert self._optimizers is not None
            self._optimizers.after_backward({self._names.name(tensor): tensor for tensor in bucket.parameters()})

        # Keep the all-reduces that are in flight or have failed, for the check at the end of backward.
        self._jobs = [*(other for other in self._jobs if not other.done() or other.exception()), job]
        if bucket.is_last():
            self._finish_step(flat.device)
        return _torch_future(job, bucket.buffer())

    # DDP compares the annotations with its own types, and fails if they are strings.
    __call__.__annotations__.clear()

    @property
    def bytes_sent(self) -> int:
        """The bytes, including headers, that this rank has sent to other machines, or on one machine to other ranks."""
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

        Until the hook is connected, this is the state that was loaded, or an empty one.

        With the default codec it is small, and any rank's state serves all ranks. With error feedback or `momentum`
        it holds tensors of the model's size, and each rank has to save its own.
        """
        return self._loaded.as_dict() if self._reducer is None else self._reducer.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume from a `state_dict`, bit for bit. Call it on every rank.

        Until the hook is connected, the state is only validated, and kept for the reducer.

        If the ranks are grouped into machines differently now, they take over the residuals, but the bits differ.

        Raises:
            CheckpointError: The state is damaged, or belongs to another codec or rank. Nothing has changed. Another
                model's state raises this error from `backward`, and so does another rank's if there is no process group
                yet.
        """
        if self._reducer is not None:
            self._reducer.load_state_dict(state)
            return

        # The hook is not connected yet, so keep the state for the reducer that it will create.
        loaded = SavedReducerState.parse(state, self._policy.all_params()[0].type)
        knows_rank = self._group is not None or (dist.is_initialized() and dist.get_world_size() == loaded.world_size)
        if knows_rank and self._watcher is None:
            loaded.check_owner(dist.get_rank(self._group), dist.get_world_size(self._group))
        self._loaded = loaded

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the hook as its arguments and its `state_dict`, for launchers that copy it into spawned processes."""
        return CodecHook, (self._compression_params, self._given_group, self._names), self.state_dict()

    def __setstate__(self, state: Mapping[str, Any]) -> None:
        """Load the pickled `state_dict` into the hook that `__reduce__` has recreated."""
        self.load_state_dict(state)

    def _start_without_ddp(self, model: nn.Module) -> None:
        """Join the job with a model that has no DDP wrapper, in a process that is a whole machine of the job.

        The framework that calls this must call `_average_over_job` after each backward pass.
        """
        job = find_job()
        assert job is not None
        self._start_in_job(job, model)

    def _before_forward(self, ddp: DistributedDataParallel) -> None:
        """If `ddp` is the wrapper that has this hook, join the job's other machines, if any, and stop watching.

        The wrapper is recognized if this hook is registered on it, or if it has any hook and contains this hook's
        `model`. Any other wrapper is ignored.
        """
        # The script may have registered its own function that calls this hook. The wrapper is then known by its model.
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
        """Handle a call from a DDP wrapper that `_before_forward` has not recognized.

        Raises ConfigError if the hook has to average over the machines of a job. Otherwise it stops watching forward
        passes.
        """
        if _job_around(self._group_for(state)) is not None:
            raise ConfigError(
                "under `gradkv launch`, codec_hook has to give all machines the same weights before the first forward "
                "pass, but it did not find its model: pass codec_hook(model=ddp), and call ddp(...), not ddp.forward"
            )
        self._stop_watching()

    def _stop_watching(self) -> None:
        """Remove the global forward pre-hook, if there is one, and drop the watcher."""
        if self._watcher is not None:
            self._watcher.stop()
        self._watcher = None

    def _start_in_job(self, job: MachineInJob, model: nn.Module) -> None:
        """Begin averaging over the machines of `job`, which first gives `model` the first machine's weights.

        It creates and starts a `JobAverage` from the highest round of any loaded state, and adopts its reducer.
        Parameters that were only numbered take their names from `model`.
        """
        names = ParameterNames(model) if self._names.is_numbered else self._names
        average = JobAverage(job, model, self._policy, names)
        loaded_rounds = max((parameter.round for parameter in self._loaded.parameters.values()), default=0)
        average.start(loaded_rounds)
        self._adopt_reducer(average.reducer)
        self._job_average = average

    def _defer_to_end_of_backward(self, bucket: Any) -> Any:
        """Queue the average over the job for the end of backward, and return a future of the unchanged bucket.

        DDP writes the bucket back to the gradients, which are averaged after that.
        """
        if not is_in_backward():
            raise NotSupportedError("under `gradkv launch`, codec_hook does not work with DDP's join(): remove it")
        # In the first step of `static_graph`, DDP calls the hook after the last node, and no bucket may be the last.
        if (bucket.is_last() or not is_computing_gradients()) and not self._is_average_queued:
            self._is_average_queued = True

            # Queue it twice, so that it runs after the callback that DDP queues in between.
            at_end_of_pass(partial(at_end_of_pass, self._average_over_job))

        unchanged: Any = Future()
        unchanged.set_result(bucket.buffer())
        return unchanged

    def _average_over_job(self) -> None:
        """Average the model's gradients over all machines of the job, and add the wait to the statistics.

        It blocks until the average is done, and lets the next backward pass queue another.
        """
        self._is_average_queued = False
        assert self._job_average is not None and self._optimizers is not None
        self._wait_seconds += self._job_average.average()
        self._optimizers.watch(self._job_average.parameters)

    def _connected(self, state: Any, flat: Tensor) -> Reducer:
        """Return the reducer. For the first bucket, connect to the ranks of the hook's process group, and create it."""
        if self._reducer is not None:
            return self._reducer

        self._group = self._group_for(state)
        channel, machine = connect(self._group, flat.device)
        reducer = Reducer(self._policy, channel.rank, channel.size, machine, self._names.exempt)
        reducer.connect_by(lambda: channel)
        self._adopt_reducer(reducer)
        return reducer

    def _group_for(self, state: Any) -> Any:
        """Return the hook's own process group, or else `state` if that is a group, or else the default group."""
        if self._group is not None:
            return self._group
        return state if isinstance(state, dist.ProcessGroup) else dist.group.WORLD

    def _adopt_reducer(self, reducer: Reducer) -> None:
        """Make `reducer` the hook's reducer, and load any state into it that was loaded before."""
        reducer.load_state_dict(self._loaded.as_dict())
        self._reducer = reducer
        self._loaded = SavedReducerState(self._loaded.codec)
        self._optimizers = OptimizerWatcher(self._compression_params, reducer.discards)

    def _finish_step(self, device: torch.device) -> None:
        """Queue a wait for this step's all-reduces at the end of backward. It is called for the last bucket.

        It also empties the list of all-reduces. Outside a backward pass, no wait is queued.
        """
        jobs = self._jobs
        self._jobs = []

        # Under `join`, a rank without data calls hooks outside backward.
        if is_in_backward():
            # This runs just before DDP waits for the futures, whose errors it would all turn into RuntimeError.
            at_end_of_pass(partial(self._wait_for_all_reduces, jobs, device))

    def _wait_for_all_reduces(self, jobs: list[futures.Future[None]], device: torch.device) -> None:
        """Wait for the all-reduces of a step, add the wait to the statistics, and raise the first of their errors."""
        # The host runs ahead of backward's kernels, whose time must not count as communication.
        if device.type == "cuda":
            torch.cuda.current_stream(device).synchronize()

        start = time.perf_counter()
        futures.wait(jobs)
        self._wait_seconds += time.perf_counter() - start

        for job in jobs:
            job.result()


class _ForwardWatcher:
    """A global forward pre-hook that passes each DDP wrapper to a `CodecHook`, if gradients are enabled.

    DDP does not give a communication hook its model. The pre-hook is removed by `stop`, or when the `CodecHook` is
    freed.
    """

    def __init__(self, hook: CodecHook) -> None:
        """Register the global forward pre-hook, which holds `hook` weakly, and create `stop` to remove it."""
        reference = weakref.ref(hook)

        @torch.compiler.disable  # type: ignore[untyped-decorator]
        def before_forward(module: nn.Module, _: Any) -> None:
            """Pass `module` to the hook, if it is a DDP wrapper, gradients are enabled, and the hook is still alive."""
            live_hook = reference()
            if live_hook is not None and isinstance(module, DistributedDataParallel) and torch.is_grad_enabled():
                live_hook._before_forward(module)

        handle = nn.modules.module.register_module_forward_pre_hook(before_forward)
        self.stop = weakref.finalize(hook, handle.remove)


def _job_around(group: Any) -> MachineInJob | None:
    """Return the job over whose machines a hook on `group` has to average, or None if there is none.

    Every rank of the group calls it. For a group of all ranks, this is `job_to_average_over()`. A smaller group gives
    None, but raises NotSupportedError if the default group is only this machine (its size is LOCAL_WORLD_SIZE).
    """
    # A smaller group is an error if the default group is only this machine. Otherwise the hook keeps to that group.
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
    """Return a torch future of the result of `job`, or of `buffer` if the job averages it in place.

    The future is chained by `then`, because DDP sees only errors that are raised there.
    """
    ended: Any = Future()

    def finish(_: object) -> Tensor:
        """Return the job's result, or `buffer` if that is None. An error of the job is raised."""
        mean = job.result()  # A dense bucket is averaged in place.
        return buffer if mean is None else mean

    result = ended.then(finish)
    job.add_done_callback(lambda _: ended.set_result(None))
    return result
