"""`CompressionCallback`: the compressed all-reduce of `codec_hook` under the Trainer."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import WeakSet

from kvstore.bindings.accelerate import checks
from kvstore.bindings.accelerate.compression import prepare_shard, stand_in_for_ddp
from kvstore.bindings.accelerate.mesh import choose_mesh
from kvstore.bindings.frameworks.compressor import Compressor
from kvstore.bindings.frameworks.life_cycle import Training
from kvstore.bindings.frameworks.patches import Patches
from kvstore.bindings.huggingface.base import CommunicationCallback
from kvstore.bindings.huggingface.internals import callbacks_of
from kvstore.bindings.huggingface.local_steps import LocalStepsCallback
from kvstore.bindings.torch.ddp.buckets import Patterns
from kvstore.bindings.torch.ddp.job import find_job
from kvstore.bindings.torch.store import Compression
from kvstore.compression.policy import AUTO
from kvstore.errors import ConfigError

_SHARDING_TRAINERS: WeakSet[Any] = WeakSet()
"""The Trainers whose loader comes from `_loader_of_job`."""


class CompressionCallback(CommunicationCallback[Compressor]):
    """Replaces the Trainer's all-reduce of gradients by a compressed one. In a single process it only logs a warning.

    Add it with `CompressionCallback().attach(trainer)`.

    Args:
        compression_params, exempt: as for `kvstore.bindings.torch.codec_hook`.
        share_data: under `gradkv launch`, shard the training data over the processes of all machines. The Trainer
            shards it only within each machine. It changes nothing without `gradkv launch`.
    """

    def __init__(
        self, compression_params: Compression = AUTO, *, exempt: Patterns = (), share_data: bool = False
    ) -> None:
        super().__init__(Compressor(compression_params, exempt))
        self._share_data = share_data

    def _prepare(self, trainer: Any) -> None:
        super()._prepare(trainer)
        choose_mesh(trainer.accelerator)
        if self._share_data and trainer not in _SHARDING_TRAINERS:
            _SHARDING_TRAINERS.add(trainer)
            Patches().wrap(trainer, "get_train_dataloader", partial(_loader_of_job, trainer))

    def on_train_begin(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Register the hook, and load its state if the Trainer resumes.

        Raises:
            NotSupportedError: the model is under neither DDP nor FSDP2, but for example DeepSpeed or DataParallel; or
                this version of transformers lacks something that the callback needs.
            ConfigError: DDP has a communication hook already, FSDP2 has no replicas, or several processes have no
                process group.
        """
        self._close()
        run = self._new_run(state)
        if run is None:
            raise ConfigError("CompressionCallback needs a Trainer: in a loop of your own, use codec_hook")
        trainer = run.trainer
        if callbacks_of(trainer, LocalStepsCallback):
            raise ConfigError("LocalStepsCallback compresses what it sends: remove CompressionCallback")
        checks.check_compression(trainer.accelerator, trainer.model_wrapped)
        if run.resumed_from is not None:
            checks.check_compression_resumes(trainer.accelerator)
        if self._cycle.start(Training(trainer.model_wrapped, args.device, checks.LAUNCH)):
            stand_in_for_ddp(run, trainer.accelerator, trainer.model_wrapped, self._cycle)
            self._cycle.expect_run(
                state.global_step, state.max_steps, args.gradient_accumulation_steps, self._share_data
            )
            if run.resumed_from is not None:
                self._cycle.restore(run.resumed_from, state.global_step, strict=True)
            self._extend(run)

    def on_train_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Leave the Trainer as it was. The hook stays on the model, for the next call of `train`."""
        self._close()


def _loader_of_job(trainer: Any, get_train_dataloader: Callable[[], Any]) -> Any:
    """Return the Trainer's loader, sharded over the job if it has a `CompressionCallback` that asks for that."""
    is_wanted = any(callback._share_data for callback in callbacks_of(trainer, CompressionCallback))
    job = find_job() if is_wanted else None
    if job is None:
        return get_train_dataloader()
    with Patches() as patches:
        patches.set(trainer.accelerator, "prepare_data_loader", lambda loader, **options: loader)
        loader = get_train_dataloader()
    seed = trainer.args.seed if trainer.args.data_seed is None else trainer.args.data_seed
    return prepare_shard(job, trainer.accelerator, loader, seed)
