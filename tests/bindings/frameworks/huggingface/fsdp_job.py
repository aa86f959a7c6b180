"""Checks of FSDP2 under the Trainer and accelerate. Four ranks run this program, as two machines of two."""

import functools
import os
import shutil
from pathlib import Path
from unittest import mock

import accelerate
import pytest
import torch
import torch.distributed as dist
import transformers
from accelerate import Accelerator, DistributedType, FullyShardedDataParallelPlugin, ParallelismConfig, PartialState
from accelerate.state import AcceleratorState, GradientState
from peft import LoraConfig, get_peft_model
from probes import add_callbacks, run_checks, same_on_all_ranks, warnings_logged
from safetensors.torch import load_file
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.torch_version import TorchVersion
from transformers import Trainer, TrainerCallback, TrainingArguments

from kvstore import joined
from kvstore.bindings.accelerate import compress_gradients, use_local_steps
from kvstore.bindings.huggingface import CompressionCallback, LocalStepsCallback
from kvstore.bindings.torch import LocalSteps, average_shards
from kvstore.bindings.torch.internals import parameter_groups
from kvstore.errors import ConfigError, NotSupportedError, ParameterError

RANK = int(os.environ["RANK"])
STEPS, SAVED, RATE, CLIP = 5, 4, 0.01, 0.5
TOPK = {"type": "topk", "ratio": 0.05}
LOCAL = {"sync_every": 3, "outer_lr": 0.7, "outer_momentum": 0.9}
FULL, SHARDED = "FULL_STATE_DICT", "SHARDED_STATE_DICT"
OLD_ACCELERATE = TorchVersion(accelerate.__version__) < "1.16"
OLD_TRAINER = TorchVersion(transformers.__version__) < "5.4"
SETTING = r"ParallelismConfig\(dp_replicate_size=2, dp_shard_size=2\)"
TOKENS = torch.randint(63, (STEPS, 2, 4, 2, 8), generator=torch.Generator().manual_seed(0))
"""By step, accumulated batch and rank."""
DATA = [{"input_ids": row, "labels": row} for row in TOKENS.view(-1, 8)]


def allow_fsdp_on_cpus():
    """accelerate ignores its FSDP plugin unless the devices are accelerators. This does what it does for those."""
    initialize = AcceleratorState.__init__

    def with_fsdp(state, *args, fsdp_plugin=None, **kwargs):
        initialize(state, *args, fsdp_plugin=fsdp_plugin, **kwargs)
        if fsdp_plugin is not None:
            state.distributed_type = PartialState._shared_state["distributed_type"] = DistributedType.FSDP
            state.fsdp_plugin = fsdp_plugin
            if state.mixed_precision != "no":
                fsdp_plugin.set_mixed_precision(state.mixed_precision)

    AcceleratorState.__init__ = with_fsdp


def machines_of(size):
    return mock.patch.dict(os.environ, GROUP_RANK=str(RANK // size))


def language_model(**options):
    """The vocabulary is odd, so that shards are padded."""
    torch.manual_seed(0)
    sizes = {"vocab_size": 63, "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1}
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes, num_attention_heads=2, **options))


def whole(model):
    """This replica's weights by name."""
    return {name: tensor.full_tensor() for name, tensor in model.state_dict().items()}


def flat(state):
    return torch.cat([state[name].flatten() for name in sorted(state)])


def crossing():
    """The number of collectives so far in each process group that spans both machines."""
    groups = dist.distributed_c10d._world.pg_group_ranks.items()
    return [group._get_sequence_number_for_group() for group, ranks in groups if len({r // 2 for r in ranks}) > 1]


def saved_model(directory, kind):
    dist.barrier()
    if kind == FULL:
        return flat(torch.load(f"{directory}/pytorch_model_fsdp.bin"))
    dcp_to_torch_save(f"{directory}/pytorch_model_fsdp_0", f"merged{RANK}.pt")
    return flat(torch.load(f"merged{RANK}.pt")["model"])


def of_first_replica(tensor):
    dist.broadcast(tensor := tensor.clone(), 0)
    return tensor


def units_of(model):
    """The names of the modules in each of FSDP2's groups, the root's last. The frameworks' versions differ in them."""
    names = {module: name for name, module in model.named_modules()}
    units = [tuple(map(names.get, group._group.modules)) for group in parameter_groups(model)]
    return (*(unit for unit in units if unit != ("",)), ("",))


@functools.cache
def own_loop(method, units):
    """The weights after step `SAVED` and at the end, without a framework, and with a mesh of one machine."""
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("machines", "devices"))
    model = language_model()
    for unit in units:
        fully_shard([*map(model.get_submodule, unit)], mesh=mesh["devices"])
    optimizer = torch.optim.AdamW(model.parameters(), lr=RATE, weight_decay=0)
    local = LocalSteps(model, optimizer=optimizer, ddp=(), **LOCAL) if method == "local" else None
    if not local:
        average_shards(model, mesh["machines"].get_group(), TOPK)
    for step, batches in enumerate(TOKENS[:, :, RANK], 1):
        for number, batch in enumerate(batches):
            model.set_requires_gradient_sync(number == 1)
            (model(batch, labels=batch).loss / 2).backward()
        assert torch.nn.utils.clip_grad_norm_(model.parameters(), CLIP).full_tensor() > CLIP
        optimizer.step()
        optimizer.zero_grad()
        if local:
            local.step()
        if step == SAVED:
            saved = flat(whole(model))
    if local:
        local.finish()
        local.close()
    final = flat(whole(model))
    assert same_on_all_ranks(saved) == (not local) and same_on_all_ranks(final)
    return saved, final


class Watch(TrainerCallback):
    """Lists the steps in which a collective spanned machines, and keeps the weights of the last step."""

    def __init__(self):
        self.crossed = []

    def on_step_begin(self, args, state, control, **others):
        self.before = crossing()

    def on_step_end(self, args, state, control, model, **others):
        self.crossed += [state.global_step] * (crossing() != self.before)
        self.weights = flat(whole(model))


class InOrder(Trainer):
    def _get_train_sampler(self, *args):
        return torch.utils.data.SequentialSampler(DATA)

    def get_batch_samples(self, *args):
        batches, tokens = super().get_batch_samples(*args)
        if OLD_TRAINER:  # it counts each row's first token too, and then divides by the number of batches again
            tokens = tokens * 7 // 8 // len(batches)
        return batches, tokens


def trainer_for(*callbacks, model=None, kind=FULL, name="out", fsdp=(), in_constructor=(), **options):
    defaults = {"max_steps": STEPS, "save_strategy": "steps" if "save_steps" in options else "no"}
    args = TrainingArguments(
        name, per_device_train_batch_size=2, gradient_accumulation_steps=2, max_grad_norm=CLIP, optim="adamw_torch",
        learning_rate=RATE, lr_scheduler_type="constant", use_cpu=True, disable_tqdm=True, report_to=[],
        fsdp="full_shard auto_wrap" if OLD_TRAINER and "activation_checkpointing" in fsdp else True,
        fsdp_config={"version": 2, "state_dict_type": kind, **dict(fsdp)}, **defaults | options,
    )  # fmt: skip
    model = model or language_model()
    with mock.patch.dict(os.environ, FSDP_STATE_DICT_TYPE=kind):  # older Trainers ignore the one in fsdp_config
        trainer = InOrder(model, args, train_dataset=DATA, eval_dataset=DATA[:8], callbacks=list(in_constructor))
    add_callbacks(trainer, callbacks)
    trainer.remove_callback(transformers.PrinterCallback)
    return trainer


def trained(*callbacks, resume=None, **options):
    dist.barrier()
    trainer = trainer_for(*callbacks, **options)
    trainer.train(resume)
    return flat(whole(trainer.model))


def check_trainer_compresses_as_an_own_loop_and_resumes():
    options = {"average_tokens_across_devices": False, "name": "compressed"}
    trainer = trainer_for(CompressionCallback(TOPK), watch := Watch(), save_steps=SAVED, logging_steps=4, **options)
    trainer.train()
    saved, final = own_loop("compression", units_of(trainer.model))
    assert torch.equal(flat(whole(trainer.model)), final)
    assert watch.crossed == []
    log = trainer.state.log_history[0]
    assert log["gradkv/compression_ratio"] > 4 and log["gradkv/communication_seconds"] > 0
    assert torch.equal(saved_model("compressed/checkpoint-4", FULL), saved)
    assert torch.equal(trained(CompressionCallback(TOPK), resume="compressed/checkpoint-4", **options), final)

    # Rank 0 has another shard, so its error feedback must not stand in for rank 1's.
    ignore = shutil.ignore_patterns("codec_hook.0.1.*")
    partial = shutil.copytree("compressed/checkpoint-4", f"partial{RANK}/checkpoint-4", ignore=ignore)
    with warnings_logged() as messages:
        assert not torch.equal(trained(CompressionCallback(TOPK), resume=partial, **options), final)
    assert any("resumes without its error feedback" in message for message in messages) == (RANK == 1)


def check_trainer_takes_local_steps_as_an_own_loop_and_resumes():
    options = {"kind": SHARDED, "name": "local"}
    trainer = trainer_for(LocalStepsCallback(**LOCAL), watch := Watch(), save_steps=SAVED, **options)
    trainer.train()
    saved, final = own_loop("local", units_of(trainer.model))
    assert torch.equal(flat(whole(trainer.model)), final)
    assert watch.crossed == []
    assert torch.equal(saved_model("local/checkpoint-4", SHARDED), of_first_replica(saved))
    assert torch.equal(saved_model("local/checkpoint-5", SHARDED), final)
    assert torch.equal(trained(LocalStepsCallback(**LOCAL), resume="local/checkpoint-4", **options), final)

    # Afterwards the model is plain HSDP again.
    after = trained(watch := Watch(), model=trainer.model, max_steps=1, average_tokens_across_devices=False)
    assert same_on_all_ranks(after) and not torch.equal(after, final) and watch.crossed == [1]


def check_trainer_saves_a_tied_model_in_mixed_precision():
    model = language_model(tie_word_embeddings=True)
    options = {"bf16": True, "fsdp": {"activation_checkpointing": True}, "max_steps": 2}
    trainer = trainer_for(CompressionCallback(exempt="lm_head.*"), model=model, **options)
    if OLD_ACCELERATE:  # 1.12 refuses to shard a model without its optimizer
        before = model(tokens := TOKENS.view(-1, 8)[:32], labels=tokens).loss.item()
    else:
        before = trainer.evaluate(DATA[:32])["eval_loss"]  # this shards the model
    trainer.train()
    trainer.save_model("tied")
    state = whole(trainer.model)
    assert same_on_all_ranks(flat(state)) and trainer.evaluate(DATA[:32])["eval_loss"] < before
    assert all(torch.equal(state[name], saved) for name, saved in load_file("tied/model.safetensors").items())


def check_lora_takes_local_steps_on_one_machine_and_resumes():
    def run(*others, **options):
        model = get_peft_model(language_model(), LoraConfig(r=2, target_modules=["q_proj", "v_proj"]))
        callback = LocalStepsCallback(**LOCAL, replica_size=2)
        return trained(callback, *others, model=model, name="lora", eval_strategy="steps", eval_steps=2, **options)

    with machines_of(4):
        best = run(watch := Watch(), save_steps=SAVED, load_best_model_at_end=True)
        assert same_on_all_ranks(best) and joined("dist_sync") is None
        assert torch.equal(run(resume="lora/checkpoint-4"), watch.weights)


class Loop:
    """The training of `own_loop`, under accelerate."""

    def __init__(self, kind=FULL, mesh=(2, 2)):
        AcceleratorState._reset_state(reset_partial_state=True)
        GradientState._reset_state()  # an earlier Trainer may have left it at the end of a data loader
        plugin = FullyShardedDataParallelPlugin(
            fsdp_version=2, state_dict_type=kind, auto_wrap_policy="transformer_based_wrap"
        )
        config = mesh and ParallelismConfig(dp_replicate_size=mesh[0], dp_shard_size=mesh[1])
        self.accelerator = Accelerator(
            cpu=True, gradient_accumulation_steps=2, fsdp_plugin=plugin, parallelism_config=config
        )
        model = language_model()
        optimizer = torch.optim.AdamW(model.parameters(), lr=RATE, weight_decay=0)
        self.model, self.optimizer = self.accelerator.prepare(model, optimizer)

    def start(self, method):
        if method == "local":
            self.finish = use_local_steps(self.accelerator, self.model, self.optimizer, **LOCAL).finish
        else:
            compress_gradients(self.accelerator, self.model, TOPK)
        return self

    def run(self, first, last):
        before = crossing()
        for batch in TOKENS[first:last, :, RANK].flatten(0, 1):
            with self.accelerator.accumulate(self.model):
                self.accelerator.backward(self.model(batch, labels=batch).loss)
                if self.accelerator.sync_gradients:
                    self.accelerator.clip_grad_norm_(self.model.parameters(), CLIP)
                self.optimizer.step()
                self.optimizer.zero_grad()
        if last == STEPS:
            self.finish()
        assert crossing() == before
        return flat(whole(self.model))

    def finish(self):
        pass


def accelerate_equals_an_own_loop(method):
    kind = FULL if OLD_ACCELERATE and method == "compression" else SHARDED
    loop = Loop(kind).start(method)
    loop.run(0, SAVED)
    loop.accelerator.save_state(f"state-{method}")
    result = loop.run(SAVED, STEPS)
    loop.accelerator.save_model(loop.model, f"model-{method}")
    loop = Loop(kind).start(method)
    loop.accelerator.load_state(f"state-{method}")
    resumed = loop.run(SAVED, STEPS)
    saved, final = own_loop(method, units_of(loop.model))
    assert torch.equal(result, final), (result - final).abs().max()
    assert torch.equal(resumed, final), (resumed - final).abs().max()
    assert torch.equal(saved_model(f"state-{method}", kind), of_first_replica(saved))
    assert torch.equal(flat(load_file(f"model-{method}/model.safetensors")), final)


def check_accelerate_compresses_as_an_own_loop_and_resumes():
    accelerate_equals_an_own_loop("compression")


def check_accelerate_takes_local_steps_as_an_own_loop_and_resumes():
    accelerate_equals_an_own_loop("local")


def check_an_accelerate_that_loses_the_optimizer_state_is_refused():
    options = {"kind": SHARDED, "name": "lossy", "max_steps": 1}
    trained(CompressionCallback(TOPK), save_steps=1, **options)
    too_old = r"needs accelerate 1\.16 or later for FSDP2's optimizer state"
    with mock.patch.object(accelerate, "__version__", "1.12.0"):
        with pytest.raises(NotSupportedError, match=too_old):
            trained(CompressionCallback(TOPK), resume="lossy/checkpoint-1", **options)
        loop = Loop(SHARDED).start("compression")
        loop.run(0, 1)
        loop.accelerator.save_state("lossy-state")
        loop = Loop(SHARDED).start("compression")
        with pytest.raises(NotSupportedError, match=too_old):
            loop.accelerator.load_state("lossy-state")


def check_a_checkpoint_of_ddp_resumes_without_the_state_of_compression():
    AcceleratorState._reset_state(reset_partial_state=True)
    with mock.patch.dict(os.environ, ACCELERATE_USE_FSDP="false"):
        ddp = Accelerator(cpu=True)
    compress_gradients(ddp, model := ddp.prepare(language_model()), TOPK)
    model(TOKENS[0, 0, RANK], labels=TOKENS[0, 0, RANK]).loss.backward()
    ddp.save_state("ddp")
    loop = Loop().start("compression")
    loop.accelerator.save_state("mixed")
    shutil.copy(Path("ddp", f"codec_hook.0.{RANK}.safetensors"), "mixed")
    with warnings_logged() as messages:
        loop.accelerator.load_state("mixed")
    assert messages == ["mixed has the model in 1 shards, not 2, so gradient compression starts from scratch"]
    assert same_on_all_ranks(loop.run(0, 1))


def check_a_mesh_without_replicas_is_refused_with_the_setting():
    for size in (2, 4):
        with machines_of(size):
            loop = Loop(mesh=None)
            for method in ("compression", "local"):
                with pytest.raises(ConfigError, match=SETTING):
                    loop.start(method)
    explicit = ParallelismConfig(dp_shard_size=4)
    with pytest.raises(ConfigError, match=SETTING):
        trainer_for(LocalStepsCallback(**LOCAL), parallelism_config=explicit).train()


def check_the_constructor_and_add_callback_choose_the_mesh_too():
    for make in (lambda: CompressionCallback(TOPK), lambda: LocalStepsCallback(**LOCAL)):
        attached = trained(make(), max_steps=1)
        assert torch.equal(trained(in_constructor=[make()], max_steps=1), attached)

        trainer = trainer_for()
        trainer.add_callback(make())
        mesh = trainer.accelerator.parallelism_config  # before `train`, since an evaluation shards the model too
        assert (mesh.dp_replicate_size, mesh.dp_shard_size) == (2, 2)


def check_replicas_that_span_machines_get_a_warning():
    with mock.patch.dict(os.environ, GROUP_RANK=str(RANK % 2)), warnings_logged() as messages:
        Loop().start("compression")
    assert any("over the ranks [0, 1] of several machines" in message for message in messages) == (RANK == 0)


def check_other_misuse_is_refused():
    loop = Loop()
    with pytest.raises(ParameterError, match=r"the module that accelerator\.prepare has sharded"):
        compress_gradients(loop.accelerator, language_model())
    for package in (accelerate, torch):
        too_old = rf"needs {package.__name__} \S+ or later for FSDP2, but 1\.9"
        with mock.patch.object(package, "__version__", "1.9.0"), pytest.raises(NotSupportedError, match=too_old):
            loop.start("compression")
    fsdp1 = mock.patch.object(loop.accelerator.state.fsdp_plugin, "fsdp_version", 1)
    with fsdp1, pytest.raises(NotSupportedError, match="cannot be combined with FSDP in"):
        compress_gradients(loop.accelerator, language_model())
    with pytest.raises(ConfigError, match="sharded on a mesh of all 4 processes"):
        LocalSteps(loop.model, optimizer=(), ddp=())
    loop.model.model.layers[0].set_all_reduce_hook(print)
    for method in ("compression", "local"):
        with pytest.raises(ConfigError, match="another all-reduce hook"):
            loop.start(method)
    trainer = trainer_for(CompressionCallback())
    with (
        mock.patch("transformers.__version__", "5.2.0"),
        pytest.raises(NotSupportedError, match=r"needs transformers 5\.3"),
    ):
        trainer.train()


if __name__ == "__main__":
    allow_fsdp_on_cpus()
    dist.init_process_group("gloo")
    with machines_of(2):
        run_checks(globals())
    dist.barrier()  # rank 0 hosts the store, which the others need until they have created their subgroups
