"""The program of test_frameworks.py: `frameworks_job.py FOLDER FRAMEWORK METHOD:PRECISION...`.

For each case it trains the model of the framework's guide, and then resumes from a checkpoint between two rounds.
Each process saves what it has seen as FOLDER/CASE/MACHINE.LOCAL_RANK.pt.
"""

import logging
import sys
import warnings
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

from tests.cuda.process import IS_LAUNCHED, LOCAL_RANK, MACHINE, encode_on_the_device, use_only_nccl_variables

SYNC_EVERY, SAVED_AT, STEPS, BATCH = 3, 4, 8, 8
"""An epoch has `SAVED_AT` steps."""
SAMPLES = SAVED_AT * BATCH * 4
INPUTS = torch.randn(SAMPLES, 64, generator=torch.Generator().manual_seed(0))


class Run:
    """One call of the framework's training loop."""

    def __init__(self, method, precision, folder, resumes):
        self.is_local, self.precision, self.folder, self.resumes = method == "local_steps", precision, folder, resumes
        self.weight_dtype = torch.bfloat16 if precision == "bf16-true" else torch.float32
        self.seen = {"outputs": set(), "losses": [], "ratios": []}
        torch.manual_seed(int(resumes))  # only the checkpoint can give both runs the same weights

    def watch(self, layer):
        def note(module, inputs, output):
            self.seen["outputs"].add((str(output.device), str(output.dtype)))

        layer.register_forward_hook(note)

    def note_metrics(self, metrics):
        if "gradkv/compression_ratio" in metrics:
            self.seen["ratios"].append(metrics["gradkv/compression_ratio"])

    def result(self, model):
        weights = nn.utils.parameters_to_vector(model.parameters()).detach().cpu()
        return self.seen | {"weights": weights, "backends": dist.get_backend_config(), "ranks": dist.get_world_size()}


def with_trainer(run):
    from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

    from kvstore.bindings.huggingface import CompressionCallback, LocalStepsCallback

    config = GPT2Config(vocab_size=64, n_embd=64, n_layer=1, n_head=2, n_positions=8, bos_token_id=0, eos_token_id=0)
    model = GPT2LMHeadModel(config).to(run.weight_dtype)
    run.watch(model.lm_head)
    data = [{"input_ids": row, "labels": row} for row in (torch.arange(SAMPLES + 7) % 64).unfold(0, 8, 1)]
    args = TrainingArguments(
        run.folder, max_steps=STEPS, learning_rate=0.01, per_device_train_batch_size=BATCH, logging_steps=1,
        save_steps=SAVED_AT, save_on_each_node=True, disable_tqdm=True,
        bf16=run.precision == "bf16-mixed", fp16=run.precision == "16-mixed",
    )  # fmt: skip
    trainer = Trainer(model, args, train_dataset=data)
    if run.is_local:
        LocalStepsCallback(sync_every=SYNC_EVERY, share_data=True, divide_accumulation=False).attach(trainer)
    else:
        CompressionCallback(share_data=True).attach(trainer)
    trainer.train(str(run.folder / f"checkpoint-{SAVED_AT}") if run.resumes else None)
    for row in trainer.state.log_history:
        if "loss" in row and (not run.resumes or row["step"] > SAVED_AT):
            run.seen["losses"].append(row["loss"])
            run.note_metrics(row)
    assert trainer.evaluate(data[: 4 * BATCH])["eval_loss"] < run.seen["losses"][0]
    trainer.save_model()
    return run.result(model)


def with_accelerate(run):
    from accelerate import Accelerator
    from accelerate.state import AcceleratorState

    from kvstore.bindings.accelerate import compress_gradients, share_data, skip_initial_broadcast, use_local_steps

    AcceleratorState._reset_state()  # it allows a process only one precision
    accelerator = Accelerator(mixed_precision={"bf16-mixed": "bf16", "16-mixed": "fp16"}.get(run.precision, "no"))
    accelerator.trackers = [Tracker(run)]
    skip_initial_broadcast(accelerator)
    model = nn.Sequential(nn.Linear(64, 64, dtype=run.weight_dtype))
    run.watch(model[0])  # accelerate converts the model's own output to float32
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.03)
    loader = DataLoader(INPUTS.to(run.weight_dtype), batch_size=BATCH)
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    if run.is_local:
        local = use_local_steps(accelerator, model, optimizer, sync_every=SYNC_EVERY)
        loader = local.share_data(loader, steps=STEPS)
    else:
        compress_gradients(accelerator, model)
        loader = share_data(accelerator, loader)
    step = 0
    if run.resumes:
        accelerator.load_state(run.folder)
        step = SAVED_AT
    while step < STEPS:
        for inputs in loader:
            loss = nn.functional.mse_loss(model(inputs), inputs)
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
            run.seen["losses"].append(loss.item())
            accelerator.log({})
            step += 1
            if step == SAVED_AT:
                accelerator.save_state(run.folder)
    accelerator.wait_for_everyone()
    return run.result(model)


class Tracker:
    name = "tracker"

    def __init__(self, run):
        self.run = run

    def log(self, values, step=None):
        self.run.note_metrics(values)


def with_lightning(run):
    import lightning.pytorch as pl

    from kvstore.bindings.lightning import CompressionCallback, LocalStepsCallback

    class Model(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = nn.Linear(64, 64)
            run.watch(self.net)

        def training_step(self, inputs):
            loss = nn.functional.mse_loss(self.net(inputs), inputs)
            run.seen["losses"].append(loss.item())
            return loss

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.03)

    class Logger(pl.loggers.Logger):
        name, version = "logger", 0

        def log_metrics(self, metrics, step=None):
            run.note_metrics(metrics)

        def log_hyperparams(self, params):
            pass

    if run.is_local:
        callback = LocalStepsCallback(sync_every=SYNC_EVERY, share_data=IS_LAUNCHED)
    else:
        callback = CompressionCallback(share_data=True)
    saver = pl.callbacks.ModelCheckpoint(run.folder, "{step}", save_top_k=-1, enable_version_counter=False)
    trainer = pl.Trainer(
        devices=2, num_nodes=1 if IS_LAUNCHED else 2, strategy="ddp", precision=run.precision, max_epochs=2,
        callbacks=[callback, saver], logger=Logger(), log_every_n_steps=1, enable_progress_bar=False,
        enable_model_summary=False,
    )  # fmt: skip
    model, saved = Model(), run.folder / f"step={SAVED_AT}.ckpt"
    trainer.fit(model, DataLoader(INPUTS, batch_size=BATCH), ckpt_path=saved if run.resumes else None)
    trainer.save_checkpoint(run.folder / "after_fit.ckpt")  # Lightning has moved the model to the CPU
    return run.result(model)


def main(folder, framework, *cases):
    use_only_nccl_variables()
    encode_on_the_device()
    warnings.simplefilter("ignore")
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    train = {"trainer": with_trainer, "accelerate": with_accelerate, "lightning": with_lightning}[framework]
    for case in cases:
        sys.stderr.write(f"case {case}\n")
        home = Path(folder, case)
        # Under `gradkv launch` each machine has a disk of its own.
        disk = home / f"disk{MACHINE if IS_LAUNCHED else 0}"
        disk.mkdir(parents=True, exist_ok=True)
        runs = [train(Run(*case.split(":"), disk, resumes)) for resumes in (False, True)]
        torch.save(runs, home / f"{MACHINE}.{LOCAL_RANK}.pt")


main(*sys.argv[1:])
