"""Checks of both callbacks in real Trainers. Each of two ranks runs this program."""

import copy
import math
import os
import pickle
import re
import shutil
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import transformers
from accelerate import DistributedType
from peft import LoraConfig, get_peft_model
from probes import (
    add_callbacks,
    bytes_sent,
    collectives,
    is_observed,
    run_checks,
    same_on_all_ranks,
    sent_since,
    warnings_logged,
    weights,
)
from safetensors.torch import load_file
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments
from transformers.optimization import get_constant_schedule
from transformers.trainer_pt_utils import LayerWiseDummyOptimizer

from kvstore.bindings.huggingface import CompressionCallback, LocalStepsCallback
from kvstore.errors import CheckpointError, ConfigError, NotSupportedError
from kvstore.launchers.startup import TRAINING_UNFINISHED
from tests.bindings.frameworks.freeing import assert_freed
from tests.bindings.torch.initial_weights import Adapted, differing, sends_base

TOPK = {"type": "topk", "ratio": 0.05}
TOKENS = torch.randint(64, (44, 8), generator=torch.Generator().manual_seed(0))
DATA = [{"input_ids": row, "labels": row} for row in TOKENS]  # 11 batches on each rank
RECOMPUTE = next(
    name for name in ("activation_checkpointing", "gradient_checkpointing") if hasattr(TrainingArguments, name)
)
OLD_LOOP = not hasattr(Trainer, "_run_epoch")
"""It gathers the token count in each step. After a resume, 4.56 misses a short step at the end of the epoch."""
HARD = {"gradient_accumulation_steps": 1 if OLD_LOOP else 2, "max_grad_norm": 0.5, RECOMPUTE: True}


def local_steps(**settings):
    return LocalStepsCallback(sync_every=4, outer_lr=0.7, outer_momentum=0.9, **settings)


def language_model(seed=0):
    torch.manual_seed(seed)
    sizes = {"vocab_size": 64, "n_positions": 8, "n_embd": 64, "n_layer": 1, "n_head": 2}
    return transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))


class Small(torch.nn.Module):
    """It has a buffer, which DDP broadcasts in each step, and is quick to compile."""

    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8))

    def forward(self, input_ids, labels):
        return {"loss": (self.layers(input_ids / 64) - labels / 64).square().mean()}


def trainer_for(*callbacks, kind=Trainer, model=None, model_init=None, data=DATA, name="out", **options):
    dist.barrier() if dist.is_initialized() else None
    defaults = {"max_steps": 10, "save_strategy": "steps" if "save_steps" in options else "no", "learning_rate": 0.01}
    args = TrainingArguments(
        name, per_device_train_batch_size=2, use_cpu=True, disable_tqdm=True, report_to=[], **defaults | options
    )
    model = None if model_init else model or language_model()
    trainer = kind(model, args, train_dataset=data, eval_dataset=DATA[:4], model_init=model_init)
    add_callbacks(trainer, callbacks)
    trainer.remove_callback(transformers.PrinterCallback)
    return trainer


def trained(*callbacks, resume=None, **options):
    """The final weights, which have to be the same on all ranks."""
    trainer = trainer_for(*callbacks, **options)
    trainer.train(resume)
    assert same_on_all_ranks(weights(trainer.model))
    return weights(trainer.model)


def is_saved_in(model, checkpoint):
    dist.barrier()
    state = model.state_dict()
    return all(torch.equal(state[name], saved) for name, saved in load_file(f"{checkpoint}/model.safetensors").items())


def without(pattern, checkpoint):
    """A copy of a checkpoint that lacks some files."""
    target = f"partial{dist.get_rank()}/{checkpoint}"
    dist.barrier()
    return shutil.copytree(checkpoint, target, ignore=shutil.ignore_patterns(pattern), dirs_exist_ok=True)


class Watch(TrainerCallback):
    """Records logs as the integrations of `report_to` get them, and the traffic of the steps."""

    def __init__(self):
        self.logs, self.collectives, self.weights = [], [], []

    def on_step_begin(self, args, state, control, **others):
        if state.global_step == 0:
            self.before = bytes_sent()

    def on_step_end(self, args, state, control, model, **others):
        self.collectives.append(collectives())
        self.weights.append(weights(model))

    def on_log(self, args, state, control, logs, **others):
        self.logs.append(dict(logs))
        self.sent = sent_since(self.before)


class At(TrainerCallback):
    def __init__(self, step, action):
        self.step, self.action = step, action

    def on_step_end(self, args, state, control, **others):
        if state.global_step == self.step:
            self.action(control)


def stop_and_save(control):
    control.should_training_stop = control.should_save = True


def watched(*callbacks, **options):
    trainer = trainer_for(watch := Watch(), *callbacks, **options)
    trainer.train()
    assert same_on_all_ranks(weights(trainer.model))
    return watch, trainer


def check_compression_sends_less_and_logs_it():
    plain, _ = watched(logging_steps=5)
    watch, trainer = watched(CompressionCallback, logging_steps=5)
    assert plain.sent > 10 * 4 * len(plain.weights[0]) and watch.sent < plain.sent / 8
    assert watch.logs[1]["loss"] == pytest.approx(plain.logs[1]["loss"], rel=0.02)
    assert [log | {"step": step} for log, step in zip(watch.logs, (5, 10), strict=False)] == trainer.state.log_history[
        :2
    ]
    assert all(8 < log["gradkv/compression_ratio"] < 16 for log in watch.logs[:2])
    assert all(0 < log["gradkv/communication_fraction"] <= 1 for log in watch.logs[:2])
    assert 0.8 * watch.sent < sum(log.get("gradkv/sent_bytes", 0) for log in watch.logs) < watch.sent
    assert not {"log", "_save_checkpoint"} & vars(trainer).keys()


def check_compression_resumes_with_its_error_feedback():
    options = {"name": "topk", "max_steps": 7, "bf16": True, "restore_callback_states_from_checkpoint": True, **HARD}
    whole = trained(CompressionCallback(TOPK), save_steps=3, **options)
    assert torch.equal(trained(CompressionCallback(TOPK), resume="topk/checkpoint-3", **options), whole)
    for pattern, warned, text in [
        ("codec_hook*", (0, 1), "starts from scratch"),
        ("codec_hook.0.1.*", (1,), "error feedback"),
    ]:
        with warnings_logged() as messages:
            incomplete = without(pattern, "topk/checkpoint-6")
            assert not torch.equal(trained(CompressionCallback(TOPK), resume=incomplete, **options), whole)
        assert (text in "".join(messages)) == (dist.get_rank() in warned)
        shutil.rmtree(incomplete)
    damaged = without("none", "topk/checkpoint-6")
    Path(damaged, f"codec_hook.0.{dist.get_rank()}.safetensors").write_bytes(b"cut")
    with pytest.raises(CheckpointError, match=r"codec_hook.*cannot be read"):
        trained(CompressionCallback(TOPK), resume=damaged, **options)


def check_every_run_starts_from_scratch():
    """After a second `train` with `model_init`, running out of memory, and copying a callback that has been used."""

    def fail_once(control):
        if not failures:
            failures.append(True)
            raise RuntimeError("CUDA out of memory.")

    uncompressed = local_steps(compression_params=None)  # the codec's random numbers depend on the job's earlier rounds
    for callback in (CompressionCallback(TOPK), uncompressed):
        trainer, failures = trainer_for(callback, model_init=lambda: language_model(), max_steps=5), []
        trainer.train()
        first = weights(trainer.model)
        trainer.train()
        assert torch.equal(weights(trainer.model), first)
        copied = pickle.loads(pickle.dumps(copy.deepcopy(callback)))  # noqa: S301
        assert torch.equal(trained(copied, model_init=lambda: language_model(), max_steps=5), first)
        watch, trainer = watched(callback, At(2, fail_once), max_steps=5, auto_find_batch_size=True)
        assert failures and trainer.state.train_batch_size == 1 and watch.logs[-1]["gradkv/sent_bytes"] > 0


def check_a_second_train_continues_a_compiled_model():
    for callback in (CompressionCallback(), local_steps()):
        watch, trainer = watched(callback, model=Small(), max_steps=3, torch_compile_backend="eager")
        first = weights(trainer.model)
        trainer.train()
        assert same_on_all_ranks(weights(trainer.model)) and not torch.equal(weights(trainer.model), first)
        assert [log["gradkv/sent_bytes"] > 0 for log in watch.logs] == [True, True]


def check_the_constructor_and_add_callback_train_and_resume_as_attach_does():
    options = {"model_init": lambda: language_model(), "name": "added", "max_steps": 5}
    for make in (partial(CompressionCallback, TOPK), partial(local_steps, compression_params=None)):
        attached = trained(make(), **options)
        saving = {"save_steps": 3} | options
        assert torch.equal(trained(kind=partial(Trainer, callbacks=[make()]), **saving), attached)
        trainer = trainer_for(**options)
        trainer.add_callback(make())
        trainer.train("added/checkpoint-3")
        assert torch.equal(weights(trainer.model), attached)

        dist.barrier()
        if dist.get_rank() == 0:
            shutil.rmtree("added/checkpoint-5")
        assert torch.equal(trained(kind=partial(Trainer, callbacks=[make()]), resume=True, **options), attached)


def check_attaching_again_or_to_the_next_trainer_changes_nothing():
    for callback in (CompressionCallback(TOPK), local_steps(compression_params=None)):
        first = trainer_for(kind=partial(Trainer, callbacks=[callback]), max_steps=5)
        callback.attach(first)
        callback.attach(first)
        assert first.callback_handler.callbacks.count(callback) == 1
        first.train()
        assert torch.equal(trained(callback, max_steps=5), weights(first.model))


def check_a_deleted_trainer_is_freed():
    def train(make_callback):
        trainer = trainer_for(make_callback(), model=Small(), max_steps=5)
        trainer.train()
        return trainer.model, trainer.optimizer

    assert_freed(partial(train, partial(CompressionCallback, TOPK)))
    assert_freed(partial(train, local_steps))


def check_a_trial_saves_in_its_own_directory():
    trainer = trainer_for(local_steps(), model=Small(), name="search", max_steps=1, save_steps=1)
    trainer._get_output_dir = lambda trial: f"search/run-{trial['number']}"
    with mock.patch("transformers.integrations.hp_params", dict):  # the real one needs Ray Tune for such a trial
        trainer.train(trial={"number": 7})
    assert list(Path("search/run-7/checkpoint-1").glob("local_steps*"))


def check_what_cannot_work_is_refused():
    class OwnHook(TrainerCallback):
        def on_train_begin(self, *args, **others):
            trainer.model_wrapped.register_comm_hook(None, allreduce_hook)

    trainer = trainer_for(OwnHook, CompressionCallback, model=Small())
    with pytest.raises(ConfigError, match="already has 'allreduce_hook'"):
        trainer.train()
    with pytest.raises(ConfigError, match="remove CompressionCallback"):
        trainer_for(CompressionCallback, local_steps(), model=Small()).train()

    with pytest.raises(ConfigError, match="already has another LocalStepsCallback"):
        trainer_for(local_steps(), local_steps(), model=Small())

    class PretendDeepSpeed(TrainerCallback):
        def on_train_begin(self, *args, **others):
            trainer.accelerator.state.distributed_type = DistributedType.DEEPSPEED

    for callback in (CompressionCallback(), local_steps()):
        trainer = trainer_for(PretendDeepSpeed, callback, model=Small())
        with pytest.raises(NotSupportedError, match=r"cannot be combined with DEEPSPEED.*remove it"):
            trainer.train()


def check_a_changed_trainer_is_refused():
    """Neither callback may train without saving or restoring its state."""

    class RenamedVariable(Trainer):
        def train(self, checkpoint=None):
            self._inner_training_loop(2, self.args, checkpoint)

    version = re.escape(f"missing in transformers {transformers.__version__}")
    for make in (CompressionCallback, local_steps):
        with pytest.raises(NotSupportedError, match=f"resume_from_checkpoint, trial, which is {version}"):
            trainer_for(make(), kind=RenamedVariable, model=Small()).train()
        with pytest.MonkeyPatch.context() as patch:
            patch.delattr(Trainer, "_inner_training_loop")
            with pytest.raises(NotSupportedError, match=rf"Trainer\._inner_training_loop, which is {version}"):
                trainer_for(make(), model=Small())
        for member in ("_save_checkpoint", "_get_output_dir", "log"):
            trainer = trainer_for(make(), model=Small())
            with pytest.MonkeyPatch.context() as patch:
                patch.delattr(Trainer, member)
                with pytest.raises(NotSupportedError, match=rf"Trainer\.{member}, which is {version}"):
                    trainer.train()


def check_a_trainer_that_bypasses_the_patch_still_saves_the_state():
    class OwnSave(Trainer):
        def _maybe_log_save_evaluate(self, *args, **kwargs):
            with mock.patch.object(self, "_save_checkpoint", Trainer._save_checkpoint.__get__(self)):
                super()._maybe_log_save_evaluate(*args, **kwargs)

    class OwnDirectory(Trainer):
        def _save_checkpoint(self, model, trial):
            self.save_model("another directory")

    for name, make in [("own hook", lambda: CompressionCallback(TOPK)), ("own local", local_steps)]:
        whole = trained(make(), kind=OwnSave, name=name, max_steps=5, save_steps=3)
        assert torch.equal(trained(make(), resume=f"{name}/checkpoint-3", max_steps=5), whole)
    with warnings_logged() as messages:
        trained(CompressionCallback(), kind=OwnDirectory, model=Small(), max_steps=1, save_steps=1)
    assert ("checkpoint is not in out/checkpoint-1" in "".join(messages)) == (dist.get_rank() == 0)


def check_exit_during_local_steps_does_not_outwait_the_others():
    seen = []
    watched(local_steps(), At(1, lambda control: seen.append(TRAINING_UNFINISHED.is_set())), model=Small())
    assert seen == [True] and not TRAINING_UNFINISHED.is_set()


def check_local_steps_have_no_collective_between_rounds():
    for model in (language_model(), Small()):
        options = {"logging_steps": 8, "include_num_input_tokens_seen": "all", "gradient_accumulation_steps": 2}
        callback = local_steps(compression_params="auto,bits=2")  # as a large model has
        watch, trainer = watched(callback, model=model, data=DATA * 2, **options)
        assert not same_on_all_ranks(watch.weights[6])
        assert trainer.state.num_input_tokens_seen == 10 * 2 * 2 * 2 * 8 and trainer.args.average_tokens_across_devices
        assert watch.logs[0]["num_input_tokens_seen"] == 8 * 2 * 2 * 2 * 8
        if OLD_LOOP:
            del options["include_num_input_tokens_seen"]
            callback = local_steps(compression_params="auto,bits=2")
            watch, trainer = watched(callback, model=model, data=DATA * 2, **options)
        assert len(set(watch.collectives[:3])) == len(set(watch.collectives[4:7])) == 1, watch.collectives
        if not isinstance(model, Small):
            assert watch.sent < 10 * 4 * len(watch.weights[0]) / 18, watch.sent  # DDP sends the model in each step
            assert 8 < trainer.state.log_history[0]["gradkv/compression_ratio"] < 16


def check_replaced_and_layer_wise_optimizers_are_passed_on():
    def replace(control):
        trainer.optimizer = later

    model = Small()
    layer_wise = {parameter: torch.optim.SGD([parameter], 0.1) for parameter in model.parameters()}
    dummy, later = LayerWiseDummyOptimizer(layer_wise), torch.optim.SGD(model.parameters(), 0.1)
    kind = partial(Trainer, optimizers=(dummy, get_constant_schedule(dummy)))
    trainer = trainer_for(local_steps(), At(1, replace), kind=kind, model=model, max_steps=2)
    trainer.train()
    assert all(map(is_observed, [*layer_wise.values(), later]))


def check_the_loss_keeps_its_scale():
    plain, local = (watched(*added, max_steps=1, logging_steps=1)[0].logs[0] for added in ([], [local_steps()]))
    assert local["loss"] == pytest.approx(plain["loss"])


def check_local_steps_resume_from_any_step():
    options = {"name": "local", "restore_callback_states_from_checkpoint": True, **HARD}
    trainer = trainer_for(local_steps(), save_steps=1, **options)
    trainer.train()
    whole = weights(trainer.model)
    assert same_on_all_ranks(whole) and is_saved_in(trainer.model, "local/checkpoint-10")
    for step in (3, 4, 6, 9):  # an epoch has 6 steps
        assert torch.equal(trained(local_steps(), resume=f"local/checkpoint-{step}", **options), whole), step
    with warnings_logged() as messages:
        other = trained(local_steps(), resume=without("local_steps*", "local/checkpoint-6"), **options)
    assert not torch.equal(other, whole) and "local steps begin with worker 0's model" in "".join(messages)

    options |= {"name": "stopped", "save_steps": 2, "save_total_limit": 1}
    trainer = trainer_for(local_steps(), At(7, stop_and_save), **options)
    trainer.train("local/checkpoint-3")
    assert same_on_all_ranks(weights(trainer.model)) and is_saved_in(trainer.model, "stopped/checkpoint-7")
    assert [path.name for path in Path("stopped").iterdir()] == ["checkpoint-7"]
    assert torch.equal(trained(local_steps(), resume=True, **options), whole)


def check_replicas_skip_different_steps():
    def run(resume=None, **options):
        def overflow(gradient):
            return gradient * math.inf if (trainer.state.global_step, dist.get_rank()) == (1, 1) else gradient

        trainer = trainer_for(local_steps(), name="scaled", max_steps=7, optim="adamw_torch", **options)
        trainer.accelerator.scaler = torch.amp.GradScaler("cpu")  # fp16=True needs a GPU
        trainer.model.lm_head.weight.register_hook(overflow)
        trainer.train(resume)
        assert trainer.accelerator.scaler.get_scale() == 2 ** (16 - dist.get_rank())
        assert trainer.lr_scheduler.last_epoch == 7 - dist.get_rank() and same_on_all_ranks(weights(trainer.model))
        return weights(trainer.model)

    assert torch.equal(run(save_steps=3), run("scaled/checkpoint-3"))


def check_every_ending_leaves_one_model():
    trainer = trainer_for(
        local_steps(), name="epochs", max_steps=-1, num_train_epochs=1, save_strategy="epoch", save_only_model=True
    )
    trainer.train()
    assert same_on_all_ranks(weights(trainer.model)) and is_saved_in(trainer.model, "epochs/checkpoint-11")
    assert not list(Path("epochs").rglob("local_steps*"))
    for strategy, best in [("steps", False), ("steps", True), ("epoch", False)]:
        trainer = trainer_for(
            local_steps(), EarlyStoppingCallback(1, 10.0), name=f"{strategy}{best}", max_steps=100, data=DATA[:12],
            eval_strategy=strategy, save_strategy=strategy, eval_steps=3, save_steps=3, metric_for_best_model="loss",
            greater_is_better=True, load_best_model_at_end=best,
        )  # fmt: skip
        assert trainer.train().global_step == 6
        assert same_on_all_ranks(weights(trainer.model))
        assert is_saved_in(trainer.model, f"{strategy}{best}/checkpoint-{3 if best else 6}")


def check_lora_sends_only_adapters():
    def lora(seed):
        config = LoraConfig(r=2, task_type="CAUSAL_LM", target_modules=["c_attn"], fan_in_fan_out=True)
        return get_peft_model(language_model(seed), config)

    before, options = bytes_sent(), {"name": "lora", "max_steps": 6}
    trainer_for(local_steps(), model=lora(0), **options).train()
    assert sent_since(before) < 4 * len(weights(language_model())) / 4, "the base model was broadcast"
    before = bytes_sent()
    trainer_for(kind=partial(Trainer, callbacks=[local_steps()]), model=lora(0), **options).train()
    assert sent_since(before) < 4 * len(weights(language_model())) / 4, "the base model was broadcast"
    whole = trained(local_steps(), model=lora(dist.get_rank()), save_steps=3, **options)
    assert torch.equal(trained(local_steps(), model=lora(0), resume="lora/checkpoint-3", **options), whole)


def check_only_weights_that_differ_are_sent_at_the_start():
    rank, found = int(os.environ["RANK"]), []

    class Start(transformers.TrainerCallback):
        def on_train_begin(self, args, state, control, model, **others):
            found.append(differing(model))

    for make in (CompressionCallback, local_steps):
        options = {"name": "adapted", "max_steps": 2, "save_steps": 1}
        trainer = trainer_for(Start, make(), model=Adapted(rank), **options)
        with sends_base(0):
            trainer.train()
            assert found.pop() == []
            trainer.evaluate()
            trainer.train()
            trainer_for(make(), model=Adapted(rank), **options).train("adapted/checkpoint-1")
            trainer_for(kind=partial(Trainer, callbacks=[make()]), model=Adapted(rank), max_steps=1).train()

    for settings, kept in [({"exclude": "saved"}, ["saved"]), ({"sync_frozen": False}, ["frozen", "saved", "unsaved"])]:
        with mock.patch.dict(os.environ, KVSTORE_ALLOW_MISMATCH="1"):
            trainer_for(LocalStepsCallback(**settings), Start, model=Adapted(rank), max_steps=1).train()
        assert found.pop() == (kept if rank else [])


def check_slow_settings_are_reported():
    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(DATA)

    with warnings_logged() as messages:
        trained(local_steps(), model=Small(), data=Stream(), max_steps=2, logging_steps=1)
    assert '"dispatch_batches": False' in "".join(messages)


if __name__ == "__main__":
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    run_checks(globals())
