"""The life cycle of gradient compression: `codec_hook` on a framework's DDP wrapper, or `average_shards` under FSDP2.

In a checkpoint directory, rank R saves the hook of the Nth compressed model as `codec_hook.N.R.safetensors`: the
serialized {'version': 1, 'hook': the hook's `state_dict`, 'shards': the processes of a replica under FSDP2, else 1 or
absent, 'shares_data': True if the job divides the data, else absent}. Releases up to 0.2.0 wrote `codec_hook.N.R.pt`.
Under `gradkv launch`, R is the process's `rank_in_job`, and each machine has the files of its own ranks.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from kvstore.bindings.frameworks.hook_files import SHARES_DATA, HookFiles, read_hook_file
from kvstore.bindings.frameworks.life_cycle import TrainingRunSpec, warn_of_single_process
from kvstore.bindings.frameworks.wrappers import sharding_of
from kvstore.bindings.torch.checkpoint.gather import gather_states
from kvstore.bindings.torch.communication.store import Compression
from kvstore.bindings.torch.ddp.buckets import ParameterNames, Patterns
from kvstore.bindings.torch.ddp.fsdp import average_shards
from kvstore.bindings.torch.ddp.hook import CodecHook, codec_hook
from kvstore.bindings.torch.ddp.job.average import SHARD_THE_DATA, check_same_step
from kvstore.bindings.torch.ddp.job.job import JobChannel, RankInJob, find_job, job_to_average_over, rank_in_job
from kvstore.bindings.torch.ddp.reduce.reducer import Reducer
from kvstore.bindings.torch.description.model import describe_configuration
from kvstore.bindings.torch.description.optimizer import Hyperparameters
from kvstore.bindings.torch.internals import comm_hook_name, parameter_groups, uncompiled
from kvstore.compression.policy import AUTO
from kvstore.compression.registry import codec_fields
from kvstore.errors import ConfigError, MismatchError, NotSupportedError
from kvstore.group.description import Subject, compare_in
from kvstore.group.mismatch import accepts_mismatch
from kvstore.launchers.process_group import rank_and_size
from kvstore.terminal import inform


class Compressor:
    """The life cycle of gradient compression for one model: it attaches the hook, and saves and restores its state.

    Each new DDP wrapper or FSDP2 model gets a hook that starts from scratch, unless a checkpoint is restored. The
    object can be created before the process group exists.

    Attributes:
        shares_data: Whether the job divides the data among its machines, which checkpoints record.
        needs_after_backward: Whether the binding must call `before_forward` and `after_backward`, because no DDP calls
            the hook. The process is then a whole machine of a job, and its model is not wrapped.
    """

    needs_after_backward = False

    def __init__(self, compression_params: Compression = AUTO, exempt: Patterns = (), number: int = 0) -> None:
        """Validate the codec. Nothing is attached until `start`.

        Args:
            compression_params: The codec, in the form that `codec_hook` takes.
            exempt: Shell patterns of the parameters that are sent uncompressed.
            number: Distinguishes the models that share a checkpoint.
        """
        # This validates the codec; `attach` replaces it.
        self._hook: CodecHook | Reducer = CodecHook(compression_params, None, ParameterNames())
        self._compression_params = codec_fields(compression_params)
        self._exempt = list(exempt) if isinstance(exempt, Iterable) and not isinstance(exempt, str) else exempt
        self._number = number
        self.shares_data = False

        self._model: weakref.ref[nn.Module] | None = None
        """The model or wrapper to which the hook is attached, or None before `attach`."""
        self._device = torch.device("cpu")
        """The device of the last run that `start` has begun, from which `save_dict` sends the state."""
        self._shards = 1
        """The number of processes over which FSDP2 shards a replica, or 1 without FSDP2."""
        self._spans_groups = False
        """Whether the gradients are averaged over the process groups of several machines, under `gradkv launch`."""

    def __reduce__(self) -> tuple[object, ...]:
        """Pickle only the settings, so that a copy has no hook attached."""
        return Compressor, (self._compression_params, self._exempt, self._number)

    def start(self, training: TrainingRunSpec, optimizers_and_schedulers: Iterable[object] = ()) -> bool:
        """Attach the hook to the run's model, and return False if training runs in a single process.

        Under `gradkv launch`, it also compares the model's configuration between the machines, and the
        hyperparameters of `optimizers_and_schedulers`.
        """
        self._device = training.device
        if not self.attach(training.model, training.remedy):
            return False

        job_channel = self.job_channel()
        if job_channel is not None:
            configuration = describe_configuration(training.model)
            hyperparameters = Hyperparameters()
            configuration.accepts = accepts_mismatch()
            compare_in(job_channel, Subject.CONFIGURATION, configuration)
            hyperparameters.add(list(optimizers_and_schedulers))

            # All processes take the same steps.
            compare_in(job_channel, Subject.OPTIMIZER, hyperparameters.describe(size="any"))

        return True

    def attach(self, model: nn.Module, remedy: str) -> bool:
        """Register a compressing hook on a DDP wrapper or an HSDP model, unless the model already has this one.

        A lone process of a `gradkv launch` job needs no wrapper; see `needs_after_backward`. `remedy` ends the
        messages, and says how to run the framework in several processes.

        Returns:
            False, with a warning, if training runs in a single process. Otherwise True.

        Raises:
            NotSupportedError: There are several processes, but neither DDP nor FSDP2.
            ConfigError: The wrapper has another communication hook.
            ParameterError: A pattern of `exempt` matches no parameter.
        """
        is_alone = not dist.is_initialized() or dist.get_world_size() == 1
        self._spans_groups = job_to_average_over() is not None
        if is_alone and not self._spans_groups:
            warn_of_single_process(remedy)
            return False

        model = uncompiled(model)
        if self._model is not None and self._model() is model:
            return True

        # There are three ways to attach: to a DDP wrapper, to an FSDP2 model, or to the bare model of a lone process.
        self.needs_after_backward = False
        self._shards = 1
        if isinstance(model, nn.parallel.DistributedDataParallel):
            self._hook = self._hook_ddp(model)
        elif groups := parameter_groups(model):
            self._hook = average_shards(model, None, self._compression_params, exempt=self._exempt)
            self._shards = groups[0].shards.size()
        elif is_alone and not sharding_of(model):
            self._hook = codec_hook(self._compression_params, model=model, exempt=self._exempt)
            self._hook._stop_watching()
            self.needs_after_backward = True
        else:
            sharding = sharding_of(model)
            given = f"managed by {sharding}" if sharding else f"a {type(model).__name__}"
            raise NotSupportedError(
                f"gradient compression needs a model under DistributedDataParallel or FSDP2, but this one is {given}: "
                f"{remedy}"
            )

        self._model = weakref.ref(model)
        if self._spans_groups:
            rank_in_job()  # All processes join now, since a single one may be the first to save.
        return True

    @property
    def _place(self) -> RankInJob:
        """This process's rank among the processes whose gradients are averaged, and their number."""
        return rank_in_job() if self._spans_groups else RankInJob(dist.get_rank(), dist.get_world_size())

    def before_forward(self) -> None:
        """Join the job on the first call, which gives all machines the same weights.

        If `needs_after_backward`, call it before each forward pass of training.
        """
        assert isinstance(self._hook, CodecHook) and self._model is not None
        if self._hook._job_average is None:
            model = self._model()
            assert model is not None  # Its forward pass is about to run.
            self._hook._start_without_ddp(model)

    def after_backward(self) -> None:
        """Average the model's gradients over the job.

        If `needs_after_backward`, call it after each backward pass whose gradients DDP would have averaged.
        """
        assert isinstance(self._hook, CodecHook)
        self._hook._average_over_job()

    def job_channel(self) -> JobChannel | None:
        """Return a new channel among all processes of the `gradkv launch` job that the hook spans, or None."""
        job = find_job() if self._spans_groups else None
        return None if job is None else JobChannel(job, job.new_leader_channel())

    def expect_run(self, first_step: int, last_step: float, accumulation_steps: int, shares_data: bool) -> None:
        """Check that all machines of a `gradkv launch` job are about to take the same steps. Every process calls it.

        It keeps `shares_data` for checkpoints, and checks nothing outside such a job.

        Raises:
            CheckpointError: The machines differ in `first_step`.
            MismatchError: The machines differ in `last_step` or `accumulation_steps`.
        """
        everyone = self.job_channel()
        self.shares_data = shares_data and everyone is not None
        if everyone is None:
            return

        check_same_step(everyone, first_step)
        runs = everyone.all_gather(f"{last_step} steps of {accumulation_steps} batch(es)", "the length of the run", str)
        if len(set(runs.values())) > 1:
            plans = "; ".join(f"rank {rank}: {run}" for rank, run in runs.items())
            remedy = "" if shares_data else f". {SHARD_THE_DATA}"
            raise MismatchError(f"all machines must take the same steps, but these are planned: {plans}{remedy}")

    def was_saved_unshared(self, checkpoint: Path | list[dict[str, Any]] | None) -> bool:
        """Return whether `checkpoint`, a directory of `save` or a result of `save_dict`, has undivided data.

        Its step count would not fit a divided dataset. The result is False if it has no state of compression.
        """
        if isinstance(checkpoint, Path):
            return HookFiles(checkpoint, self._number).are_unshared()
        return checkpoint is not None and not any(SHARES_DATA in state for state in checkpoint)

    def stats(self) -> dict[str, Any]:
        """Return the hook's counters of communication."""
        return self._hook.stats()

    @property
    def process_name(self) -> str:
        """This process's rank among those whose gradients are averaged, as a string."""
        return str(self._place.rank)

    def save(self, directory: Path) -> None:
        """Write this rank's hook state to a file in `directory`. It involves no other rank."""
        files = HookFiles(directory, self._number)
        files.write(self._place.rank, self._hook.state_dict(), self._shards, self.shares_data)

    def restore(self, directory: Path) -> None:
        """Load this rank's hook state from `directory`.

        A rank without a file of its own loads the lowest rank's. Error feedback is dropped if another rank or a job of
        another size saved it. Without files, or with another number of shards, compression starts from scratch. Each of
        these is reported, and costs only the rounding errors that the last steps have not sent yet.
        """
        rank = self._place.rank
        files_by_rank = HookFiles(directory, self._number).by_rank()
        if not files_by_rank:
            inform("%s has no state of gradient compression, which starts from scratch", directory)
            return

        saved_by = rank if rank in files_by_rank else min(files_by_rank)
        path = files_by_rank[saved_by]
        state, shards = read_hook_file(path)
        if shards != self._shards:
            text = "%s has the model in %d shards, not %d, so gradient compression starts from scratch"
            inform(text, directory, shards, self._shards)
            return

        # The hook's "memory" is its error feedback, which is valid only for the same rank in a job of the same size.
        saver = saved_by, state["world_size"] * shards
        if state["memory"] and saver != self._place:
            inform("rank %d resumes without its error feedback: %s was saved by rank %d of %d", rank, path, *saver)
            state["memory"] = {}
        self._hook.load_state_dict(state)

    def save_dict(self, collective: bool) -> list[dict[str, Any]]:
        """Return a list with the hook state of each rank of the process group, or with one state that serves all.

        One state suffices without error feedback. Unless `collective`, only this rank's state is returned.
        """
        own_state = self._hook.state_dict() | ({SHARES_DATA: True} if self.shares_data else {})
        rank, size = rank_and_size() or (0, 1)

        # The hook's "memory" is its error feedback.
        if own_state["memory"] and not collective and rank == 0 and size > 1:
            inform("the ranks do not save this checkpoint at the same step, so it lacks their error feedback")

        states = gather_states(own_state, self._device) if collective else [own_state]
        return states if any(state["memory"] for state in states) else states[:1]

    def restore_dict(self, state: list[dict[str, Any]] | None) -> None:
        """Load this rank's hook state from a result of `save_dict`. None changes nothing.

        If the list does not fit this job's ranks, the first state is loaded without its error feedback. The state of
        another codec is ignored. Both losses are reported.
        """
        if state is None:
            return
        state = [{name: value for name, value in saved.items() if name != SHARES_DATA} for saved in state]

        # Use this rank's own state if there is one. Under `gradkv launch`, the list covers only one process group, so
        # its length is not compared.
        first = state[0]
        codec = self._hook.state_dict()["codec"]
        own_states = [saved for saved in state if (saved["rank"], saved["world_size"]) == self._place]
        if first["codec"] != codec:
            problem = f"was written with the codec {first['codec']!r}, not {codec!r}"
        elif own_states and (self._spans_groups or len(state) == self._place.world_size):
            self._hook.load_state_dict(own_states[0])
            return
        else:
            self._hook.load_state_dict(first | {"memory": {}})
            if not any(saved["memory"] for saved in state):
                return
            problem = f"lacks the state of rank {self._place.rank} of {self._place.world_size}"

        if self._spans_groups or self._place.rank == 0:
            inform("the checkpoint %s, so training resumes without its error feedback", problem)

    def _hook_ddp(self, ddp: nn.parallel.DistributedDataParallel) -> CodecHook:
        """Create a `codec_hook`, register it on `ddp`, and return it. Raise ConfigError if DDP has another hook."""
        if other := comm_hook_name(ddp):
            raise ConfigError(
                f"DDP takes one communication hook, and this model already has {other!r}: remove that hook, or do not "
                f"add gradient compression"
            )

        # `torch.compile` would change the parameters' names.
        module = uncompiled(ddp.module)
        named = ddp if module is ddp.module else module
        hook = codec_hook(self._compression_params, ddp.process_group, model=named, exempt=self._exempt)
        ddp.register_comm_hook(None, hook)
        return hook
