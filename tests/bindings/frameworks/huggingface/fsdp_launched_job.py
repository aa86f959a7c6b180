"""FSDP2 under the Trainer and accelerate, on machines that are workers of `gradkv launch` and differ in size."""

import importlib
import json
import os
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch
from exported_models import CASES, chat_tokenizer
from peft import LoraConfig, PeftModel, get_peft_model
from probes import run_checks
from torch.distributed.fsdp import fully_shard
from transformers import Trainer, TrainerCallback

from kvstore.bindings.huggingface import LocalStepsCallback
from kvstore.bindings.torch import LocalSteps
from kvstore.bindings.torch.local_steps.binding import handle_of
from tests.bindings.torch.local_steps.replica.sharded_replicas import Machine
from tests.exported import export


def check_trainer_ends_with_one_model_and_resumes():
    options = {"name": f"disk {machine.number}"}
    settings = fsdp.LOCAL | {"divide_accumulation": False}  # Each machine takes all of `max_steps`.
    trainer = fsdp.trainer_for(LocalStepsCallback(**settings), save_steps=fsdp.SAVED, **options)
    trainer.train()
    assert all(parameter.device_mesh.shape == (machine.size,) for parameter in trainer.model.parameters())
    final = fsdp.flat(fsdp.whole(trainer.model))
    machine.assert_same_on_all(final, "trainer")
    assert not torch.equal(final, fsdp.flat(fsdp.language_model().state_dict()))
    resumed = fsdp.trained(LocalStepsCallback(**settings), resume=f"disk {machine.number}/checkpoint-4", **options)
    assert torch.equal(resumed, final)


def check_lora_sends_only_the_adapters():
    model = get_peft_model(fsdp.language_model(), LoraConfig(r=2, target_modules=["q_proj", "v_proj"]))
    trainer = fsdp.trainer_for(LocalStepsCallback(**fsdp.LOCAL), model=model, name=f"lora {machine.number}")
    trainer.args.logging_steps = fsdp.STEPS
    trainer.train()
    state = fsdp.whole(trainer.model)
    machine.assert_same_on_all(fsdp.flat(state), "lora")
    assert all(tensor.any() for name, tensor in state.items() if "lora_B" in name)
    sent = sum(entry.get("gradkv/sent_bytes", 0) for entry in trainer.state.log_history)
    assert 0 < sent <= 2 * sum(parameter.nbytes for parameter in model.parameters() if parameter.requires_grad)


def check_trainer_divides_the_accumulation():
    batches = []

    class Count(TrainerCallback):
        def on_pre_optimizer_step(self, args, state, control, **others):
            batches.append(args.gradient_accumulation_steps)

    callback = LocalStepsCallback(sync_every="auto", share_data=True)
    final = fsdp.trained(callback, Count(), max_steps=-1, num_train_epochs=1, name=f"divided {machine.number}")
    machine.assert_same_on_all(final, "divided")
    assert batches[0] == 1 and callback.local.kvstore.round > 0


def check_trainer_splits_the_batch():
    sizes = []
    model = fsdp.language_model()
    model.get_input_embeddings().register_forward_pre_hook(lambda _, inputs: sizes.append(len(inputs[0])))

    callback = LocalStepsCallback(sync_every="auto", share_data=True)
    trainer = fsdp.trainer_for(callback, model=model, max_steps=-1, num_train_epochs=1, name=f"split {machine.number}")
    trainer.args.gradient_accumulation_steps = 1
    with mock.patch.object(fsdp.InOrder, "_get_train_sampler", Trainer._get_train_sampler):
        trainer.train()
    machine.assert_same_on_all(fsdp.flat(fsdp.whole(trainer.model)), "split")
    assert set(sizes) == {1}


def check_accelerate_ends_with_one_model_and_resumes():
    loop = fsdp.Loop(mesh=None).start("local")
    before_finish = loop.run(0, fsdp.SAVED)
    loop.accelerator.save_state(f"state {machine.number}")
    final = loop.run(fsdp.SAVED, fsdp.STEPS)
    machine.assert_same_on_all(final, "accelerate")
    loop = fsdp.Loop(mesh=None).start("local")
    loop.accelerator.load_state(f"state {machine.number}")
    assert torch.equal(fsdp.flat(fsdp.whole(loop.model)), before_finish)
    assert torch.equal(loop.run(fsdp.SAVED, fsdp.STEPS), final)


def train_with_periodic_checkpoints():
    """The test launches it twice. Each process records the job's step and its optimizer's when training begins."""
    callback, began = LocalStepsCallback(sync_every=2, share_data=True, divide_accumulation=False), []

    class Start(TrainerCallback):
        def on_step_begin(self, args, state, control, optimizer, **others):
            if not began:
                began.extend([state.global_step, sorted({int(one["step"]) for one in optimizer.state.values()})])

    os.chdir(machine.folder)
    machine.assert_same_on_all(fsdp.trained(callback, Start(), max_steps=6, name=f"disk {machine.number}"), "periodic")
    (machine.folder / f"result{machine.number}.{machine.position}").write_text(json.dumps(began))


def fail_between_delayed_rounds():
    """Each round sets the global weights to the mean of the machines' weights, which they save before every round."""

    class Record(TrainerCallback):
        def on_step_end(self, args, state, control, model, **others):
            weights = fsdp.whole(model)
            if machine.position == 0:
                torch.save(weights, machine.folder / f"weights{machine.number}.{state.global_step}")
            if state.global_step == 9:
                raise InterruptedError

    os.chdir(machine.folder)
    callback = LocalStepsCallback(
        3, share_data=True, divide_accumulation=False, delay=1, outer_merge="mean", compression_params=None
    )
    fsdp.trained(Record(), callback, max_steps=12, name=f"disk {machine.number}")


def export_sharded_models():
    """Each export has the weights of the unsharded model. The process group still works afterwards."""
    os.chdir(machine.folder)
    own = machine.folder / f"{machine.number}.{machine.position}"

    def load_adapter(path):
        return PeftModel.from_pretrained(fsdp.language_model(), path)

    def full_disk(*args):
        raise OSError("the disk is full")

    def compare(model, load, name, source="what the job saved when it finished"):
        state = fsdp.whole(model)
        assert source in export(machine.folder / "checkpoints", own / name, code=int("last round" in source))
        torch.testing.assert_close(dict(load(own / name).state_dict()), state, rtol=0, atol=0)
        machine.assert_same_on_all(fsdp.flat(state), name)

    for kind in ("LoRA", "LoRA, resized", "LoRA, add_adapter", "resized and tied"):
        model, load, batch = CASES[kind](own / "base")
        fully_shard(model, mesh=machine.mesh)
        optimizer = torch.optim.AdamW([one for one in model.parameters() if one.requires_grad])
        local = LocalSteps(model, optimizer=optimizer, ddp=(), sync_every=2, run_name=kind)
        for step in range(3):
            model(**batch(step + machine.number)).loss.backward()
            optimizer.step()
            local.step()
        handle_of(local).final_model.framework_save = full_disk
        local.finish()
        compare(model, load, f"floor of {kind}", "the weights of the last round")
        handle_of(local).final_model.framework_save = None
        local.finish()
        compare(model, load, kind)
        local.close()

    model = get_peft_model(fsdp.language_model(), LoraConfig(r=2))
    trainer = fsdp.trainer_for(LocalStepsCallback(**fsdp.LOCAL), model=model, kind=fsdp.SHARDED)
    trainer.processing_class = chat_tokenizer()
    trainer.train()
    compare(trainer.model, load_adapter, "trainer")

    # The last evaluation fails.
    model = get_peft_model(fsdp.language_model(), LoraConfig(r=2))
    trainer = fsdp.trainer_for(
        LocalStepsCallback(**fsdp.LOCAL), model=model, name="failing", eval_strategy="steps", eval_steps=fsdp.STEPS
    )
    trainer.evaluate = lambda **options: full_disk()
    with pytest.raises(OSError, match="the disk is full"):
        trainer.train()
    compare(trainer.model, load_adapter, "failed trainer", "the weights of the last round")

    # PEFT omits the trained output layer, and the script's own save is not exported.
    model = get_peft_model(fsdp.language_model(), LoraConfig(r=2))
    model.get_output_embeddings().requires_grad_()
    trainer = fsdp.trainer_for(LocalStepsCallback(**fsdp.LOCAL), model=model, name="overriding")
    trainer.save_model = lambda folder: machine.position or Path(folder, "own").write_text("not exported")
    trainer.train()
    compare(trainer.model, load_adapter, "overriding trainer")
    trainer.save_model(own)


if __name__ == "__main__":
    machine = Machine(sys.argv[1], int(os.environ["DMLC_WORKER_ID"]))
    os.environ |= dict.fromkeys(("RANK", "LOCAL_RANK"), str(machine.position))
    os.environ |= dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), str(machine.size))
    fsdp = importlib.import_module("fsdp_job")  # it reads the rank
    fsdp.allow_fsdp_on_cpus()
    fsdp.crossing = list  # no process group spans machines
    if sys.argv[2] == "periodic":
        train_with_periodic_checkpoints()
    elif sys.argv[2] == "unfinished":
        fail_between_delayed_rounds()
    elif sys.argv[2] == "export":
        export_sharded_models()
    else:
        run_checks(globals())
    machine.leave()
