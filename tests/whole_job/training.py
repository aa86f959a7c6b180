"""The command of a draw, in four loops. Each uses gradkv only under its launcher.

A probe logs each optimizer step, and holds it at the driver's gate.
"""

import hashlib
import os
import time
from pathlib import Path

import msgspec
import torch
from torch.optim import lr_scheduler
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from scripts.tools.spot.history import FOLDER, MACHINE, Gate, Record
from tests.whole_job import other_package
from tests.whole_job.draw import BATCH_SIZE, PINNED, WEIGHT_DECAY, Command

IN_JOB = "DMLC_PS_ROOT_URI" in os.environ
LOG, OWN_MACHINE = Path(os.environ[FOLDER]), int(os.environ[MACHINE])
GATE = Gate.read(LOG)
COMMAND = msgspec.convert(GATE.settings, Command)
END = {"epochs": COMMAND.epochs} if COMMAND.epochs else {"steps": COMMAND.steps_alone}
ROUNDS = PINNED if COMMAND.is_pinned else {"sync_every": "auto"}
DIVISION = {"divide_accumulation": True} if COMMAND.divides else {}
if COMMAND.loop in ("trainer", "lightning") and not (COMMAND.epochs or COMMAND.is_pinned or COMMAND.divides):
    DIVISION = {"divide_accumulation": False}
LOAD = COMMAND.load if COMMAND.load and Path(COMMAND.load).exists() else None
ROWS = [{"index": index} for index in range(COMMAND.size)]


def log(kind, **fields):
    Record(kind, OWN_MACHINE, os.getpid(), GATE.run, **fields).append_to(LOG)


def digest(tensors):
    return hashlib.sha256(b"".join(tensor.detach().numpy().tobytes() for tensor in tensors)).hexdigest()[:16]


class Probe:
    """The loop sets `local` to a function that returns its `LocalSteps`, and `steps_alone` if it loads a checkpoint.

    `readings`: by name, functions that return more to log with each step.
    """

    def __init__(self):
        self.local, self.steps_alone, self.samples = None, 0, []
        self.losses, self.readings = [], {}
        register_optimizer_step_pre_hook(self.before_step)
        register_optimizer_step_post_hook(self.after_step)

    @property
    def steps(self):
        return self.local().steps if IN_JOB else self.steps_alone

    def read(self):
        return {name: read() for name, read in self.readings.items()}

    def before_step(self, *_):
        if Gate.read(LOG).step <= self.steps:
            log("wait", step=self.steps)
        while Gate.read(LOG).step <= self.steps:
            time.sleep(0.01)

    def after_step(self, optimizer, *_):
        group = optimizer.param_groups[0]
        values = {"settings": [*group.get("betas", [group.get("momentum")]), group["weight_decay"]], **self.read()}
        if IN_JOB:
            values |= {"round": self.local().sync_every, "random": torch.rand(1, dtype=torch.float64).item()}
        updates = int(optimizer.state[group["params"][0]].get("step", 0))
        log("step", step=self.steps, rate=group["lr"], samples=self.samples, updates=updates, values=values)
        self.samples = []
        self.steps_alone += 1


probe = Probe()


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = torch.nn.Linear(8, 8, bias=False)

    def forward(self, index):
        inputs = torch.sin(index[:, None] * torch.arange(1.0, 9.0))
        loss = (self.layer(inputs) - inputs.roll(1, 1)).square().mean()
        if self.training:
            probe.samples += index.tolist()
            probe.losses.append(loss.item())
        return {"loss": loss}


def act(step):
    if step % COMMAND.interval == 0:
        log("note", step=step, values={"acted": True})


def is_due_to_save(step):
    return COMMAND.saves and step % COMMAND.save_interval == 0


def note_saved(step, path):
    log("note", step=step, values={"saved": str(path)})


def optimizer_class():
    kinds = {"adamw": torch.optim.AdamW, "other": other_package.AdamW, "sgd": torch.optim.SGD}
    momentum = {"momentum": 0.5} if COMMAND.optimizer == "sgd" else {}
    return kinds[COMMAND.optimizer], {"lr": COMMAND.rate, "weight_decay": WEIGHT_DECAY, **momentum}


def make_optimizer(model):
    kind, settings = optimizer_class()
    return kind(model.parameters(), **settings)


def make_scheduler(optimizer, steps=COMMAND.steps_alone):
    """The first two derive each rate from the previous one."""
    if COMMAND.schedule == "linear":
        return lr_scheduler.LinearLR(optimizer, 1.0, 0.05, total_iters=steps)
    if COMMAND.schedule == "cosine":
        return lr_scheduler.CosineAnnealingLR(optimizer, steps)
    if COMMAND.schedule == "warm-up":
        return lr_scheduler.LambdaLR(optimizer, lambda step: max(min(10 * step / steps, (1 - step / steps) / 0.9), 0))
    return lr_scheduler.LambdaLR(optimizer, lambda step: 1.0)


def make_loader():
    workers = {"num_workers": 1, "prefetch_factor": COMMAND.prefetch} if COMMAND.prefetch else {}
    return torch.utils.data.DataLoader(ROWS, BATCH_SIZE, shuffle=True, **workers)


def batches_of(loader, steps):
    for _ in range(COMMAND.epochs or 1):
        for batch in loader:
            if steps() >= COMMAND.steps_alone and not IN_JOB:
                return
            yield batch


def with_trainer(model):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Periodic(TrainerCallback):
        def on_step_end(self, args, state, control, **others):
            act(state.global_step)

        def on_save(self, args, state, control, **others):
            note_saved(state.global_step, f"out/checkpoint-{state.global_step}")

    arguments = TrainingArguments(
        "out",
        num_train_epochs=COMMAND.epochs or 1,
        max_steps=-1 if COMMAND.epochs else COMMAND.steps_alone,
        per_device_train_batch_size=BATCH_SIZE,
        gradient_accumulation_steps=COMMAND.accumulation,
        weight_decay=WEIGHT_DECAY,
        lr_scheduler_type=COMMAND.schedule,
        warmup_steps=0.1,
        save_strategy="steps" if COMMAND.saves else "no",
        save_steps=COMMAND.save_interval,
        dataloader_num_workers=bool(COMMAND.prefetch),
        dataloader_prefetch_factor=COMMAND.prefetch or None,
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = Trainer(
        model, arguments, train_dataset=ROWS, callbacks=[Periodic()], optimizer_cls_and_kwargs=optimizer_class()
    )
    if IN_JOB:
        from kvstore.bindings.huggingface import LocalStepsCallback

        callback = LocalStepsCallback(**ROUNDS, share_data=True, **DIVISION)
        callback.attach(trainer)
        probe.local = lambda: callback.local
    trainer.train(resume_from_checkpoint=LOAD)


def with_bare(model):
    """In a run of steps, a hook of the optimizer steps the scheduler."""
    optimizer, loader, local = make_optimizer(model), make_loader(), None
    scheduler = make_scheduler(optimizer)
    parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    if not COMMAND.samples:
        optimizer.register_step_post_hook(lambda *_: scheduler.step())
    if IN_JOB:
        from kvstore.bindings.torch import LocalSteps

        local = LocalSteps(model, optimizer=optimizer, **ROUNDS)
        probe.local = lambda: local
        local.register_state(optimizer, scheduler)
        driven = scheduler if COMMAND.samples else ()
        loader = local.share_data(loader, **END, **DIVISION, scheduler=driven, accumulation_steps=COMMAND.accumulation)
        if COMMAND.declares_interval:
            local.add_interval(COMMAND.interval)
        if COMMAND.load.endswith(".pt") and local.steps == 0:
            saved = torch.load(LOAD) if LOAD else {}
            for name in saved:
                parts[name].load_state_dict(saved[name])
            local.restart(int(Path(COMMAND.load).stem))
        elif COMMAND.load and local.steps == 0:
            local.load_checkpoint(COMMAND.load, strict=False)

    count = 0
    for batch in batches_of(loader, lambda: probe.steps):
        model(**batch)["loss"].backward()
        count += 1
        if count < (loader.accumulation_steps if local else COMMAND.accumulation):
            continue
        count = 0
        optimizer.step()
        optimizer.zero_grad()
        if COMMAND.samples:
            scheduler.step()
        if local:
            local.step()
        act(step := probe.steps)
        if is_due_to_save(step):
            path = f"checkpoint-{step}" if local else f"{step}.pt"
            if local:
                local.save_checkpoint(path, strict=False)
            else:
                torch.save({name: part.state_dict() for name, part in parts.items()}, path)
            note_saved(step, path)
    if local:
        local.finish()


def with_accelerate(model):
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=COMMAND.accumulation)
    optimizer = make_optimizer(model)
    model, optimizer, loader, scheduler = accelerator.prepare(
        model, optimizer, make_loader(), make_scheduler(optimizer)
    )
    if IN_JOB:
        from kvstore.bindings.accelerate import use_local_steps

        handle = use_local_steps(accelerator, model, optimizer, **ROUNDS)
        probe.local = lambda: handle.local
        loader = handle.share_data(loader, **END, **DIVISION)
        if COMMAND.declares_interval:
            handle.local.add_interval(COMMAND.interval)
    if LOAD:
        accelerator.load_state(LOAD)
    for batch in batches_of(loader, lambda: probe.steps):
        with accelerator.accumulate(model):
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            act(step := probe.steps)
            if is_due_to_save(step):
                note_saved(step, accelerator.save_state(f"checkpoint-{step}"))


def with_lightning(model):
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def on_train_start(self):
            if IN_JOB and COMMAND.declares_interval:
                probe.local().add_interval(COMMAND.interval)

        def training_step(self, batch):
            act(self.global_step)
            if COMMAND.estimates:
                progress = self.global_step / self.trainer.estimated_stepping_batches
                probe.readings["progress"] = lambda: progress
            return self.model(**batch)["loss"]

        def configure_optimizers(self):
            optimizer = make_optimizer(self)
            steps = self.trainer.estimated_stepping_batches if COMMAND.estimates else COMMAND.steps_alone
            return [optimizer], [{"scheduler": make_scheduler(optimizer, steps), "interval": "step"}]

    class Saver(pl.callbacks.ModelCheckpoint):
        def _save_checkpoint(self, trainer, filepath):
            super()._save_checkpoint(trainer, filepath)
            note_saved(trainer.global_step, f"out/{Path(filepath).name}")

    callbacks = []
    if COMMAND.saves:
        callbacks.append(Saver("out", "{step}", every_n_train_steps=COMMAND.save_interval, save_top_k=-1))
    if IN_JOB:
        from kvstore.bindings.lightning import LocalStepsCallback

        callbacks.append(callback := LocalStepsCallback(**ROUNDS, share_data=True, **DIVISION))
        probe.local = lambda: callback.local
    pl.Trainer(
        accelerator="cpu",
        max_epochs=COMMAND.epochs or -1,
        max_steps=-1 if COMMAND.epochs else COMMAND.steps_alone,
        accumulate_grad_batches=COMMAND.accumulation,
        callbacks=callbacks,
        enable_checkpointing=COMMAND.saves,
        enable_progress_bar=False,
        enable_model_summary=False,
        logger=False,
    ).fit(Module(), make_loader(), ckpt_path=LOAD)


if __name__ == "__main__":
    trained = Model()
    {"trainer": with_trainer, "bare": with_bare, "accelerate": with_accelerate, "lightning": with_lightning}[
        COMMAND.loop
    ](trained)
    log("finish", values={"model": digest(trained.parameters())})
