"""The command of a draw that has a `Shape`: an accelerate script in the manner of the published examples.

It counts its own steps and epochs. What depends on `IN_JOB` is a line that the guide tells a user to add.
"""

import itertools
import math
from pathlib import Path
from statistics import fmean

import torch
from accelerate import Accelerator

from tests.whole_job import training
from tests.whole_job.draw import BATCH_SIZE
from tests.whole_job.training import COMMAND, END, IN_JOB, LOAD, ROUNDS, ROWS, digest, log, probe

SHAPE, ACCUMULATION = COMMAND.shape, COMMAND.accumulation


class Average:
    """A moving average of the weights. Like that of diffusers, it has new tensors after `load_state_dict`."""

    def __init__(self, model):
        self.tensors, self.updates = [weight.detach().clone() for weight in model.parameters()], 0

    def update(self, model):
        self.updates += 1
        for tensor, weight in zip(self.tensors, model.parameters(), strict=True):
            tensor.lerp_(weight.detach(), 0.05)

    def state_dict(self):
        return {"tensors": self.tensors, "updates": self.updates}

    def load_state_dict(self, state):
        self.tensors, self.updates = [tensor.clone() for tensor in state["tensors"]], state["updates"]

    def save(self, models, weights, folder):
        torch.save(self.state_dict(), Path(folder, "average.pt"))

    def load(self, models, folder):
        state = torch.load(Path(folder, "average.pt"))
        if SHAPE.average == "object":
            self.load_state_dict(state)
        else:
            for tensor, saved in zip(self.tensors, state["tensors"], strict=True):
                tensor.copy_(saved)


def cycle(loader):
    while True:
        yield from loader


def steps_in(checkpoint):
    return int(checkpoint.rpartition("-")[2])


def find_checkpoint():
    if SHAPE.finds_latest and COMMAND.optimizer != "other":
        return max((str(mark.parent) for mark in Path().glob("checkpoint-*/complete")), key=steps_in, default=None)
    return LOAD


class Script:
    """The attributes are the variables of a script's `main`. So `iterator` is still open when the model is saved."""

    def __init__(self):
        accumulation = 1 if SHAPE.batches == "modulo" else ACCUMULATION
        self.accelerator = Accelerator(cpu=True, gradient_accumulation_steps=accumulation)
        self.local = self.iterator = self.average = None
        self.steps = self.first_epoch = self.skipped = 0
        model = training.Model()
        if SHAPE.average:
            self.average = Average(model)
            self.accelerator.register_save_state_pre_hook(self.average.save)
            self.accelerator.register_load_state_pre_hook(self.average.load)
            probe.readings["average"] = lambda: digest(self.average.tensors)
        optimizer = training.make_optimizer(model)
        held_out = torch.utils.data.DataLoader(ROWS[: 2 * BATCH_SIZE], BATCH_SIZE)
        self.model, self.optimizer, self.loader, self.held_out, self.scheduler = self.accelerator.prepare(
            model, optimizer, training.make_loader(), held_out, training.make_scheduler(optimizer)
        )

        if IN_JOB and SHAPE.length == "shared":
            self.use_gradkv()
        self.per_epoch = math.ceil(len(self.loader) / ACCUMULATION)
        self.limit = COMMAND.epochs * self.per_epoch if COMMAND.epochs else COMMAND.steps_alone
        self.epochs = math.ceil(self.limit / self.per_epoch)
        if IN_JOB and SHAPE.length == "prepared":
            self.use_gradkv()

    def use_gradkv(self):
        from kvstore.bindings.accelerate import use_local_steps

        self.local = use_local_steps(self.accelerator, self.model, self.optimizer, **ROUNDS)
        own = {"accumulation_steps": ACCUMULATION} if SHAPE.batches == "modulo" else {}
        self.loader = self.local.share_data(self.loader, **END, **own)
        if self.average:
            self.local.register_average(self.average if SHAPE.average == "object" else self.average.tensors)
        probe.local = lambda: self.local.local

    def run(self):
        if checkpoint := find_checkpoint():
            self.resume(checkpoint)
        if SHAPE.batches == "cycle":
            self.train_without_epochs()
        else:
            self.train_epochs()
        if IN_JOB and SHAPE.finishes:
            self.local.finish()
        self.accelerator.wait_for_everyone()
        saved = {"model": digest(self.accelerator.unwrap_model(self.model).parameters())}
        log("finish", values=saved | probe.read())
        self.accelerator.end_training()

    def resume(self, checkpoint):
        self.accelerator.load_state(checkpoint)
        self.steps = steps_in(checkpoint)
        # transformers reads the length again here, and diffusers does not.
        length = len(self.loader) if SHAPE.resume == "skip_first_batches" else self.per_epoch * ACCUMULATION
        self.first_epoch, self.skipped = divmod(self.steps * ACCUMULATION, length)

    def train_epochs(self):
        for epoch in range(self.first_epoch, self.epochs):
            resume = SHAPE.resume if self.steps and epoch == self.first_epoch else None
            loader = self.loader
            if resume == "skip_first_batches":
                loader = self.accelerator.skip_first_batches(loader, self.skipped)
            if SHAPE.batches == "ahead":
                self.read_ahead(loader)
            else:
                self.iterate(loader, self.skipped if resume == "continue" else 0)
            self.evaluate()
            if IN_JOB and SHAPE.needs_batches and self.loader.is_done:
                break

    def iterate(self, loader, skipped):
        total_loss, probe.losses = 0, []
        for number, batch in enumerate(loader):
            if number < skipped:
                continue
            if SHAPE.batches == "modulo":
                total_loss += self.backward(batch, 1 / ACCUMULATION)
                if (number + 1) % ACCUMULATION == 0 or number == len(self.loader) - 1:
                    self.update()
                    self.count_step()
            else:
                with self.accelerator.accumulate(self.model):
                    total_loss += self.backward(batch)
                    self.update()
                if self.accelerator.sync_gradients:
                    self.count_step()
            if SHAPE.breaks and self.steps >= self.limit:
                break
        mean = (total_loss.item() if SHAPE.needs_batches else float(total_loss)) / len(self.loader)
        log("note", step=probe.steps, values={"mean": mean, "true mean": fmean(probe.losses or [0])})

    def read_ahead(self, loader):
        self.iterator = iter(loader)
        while batches := list(itertools.islice(self.iterator, ACCUMULATION)):
            self.take_step(batches)
            if SHAPE.breaks and self.steps >= self.limit:
                break

    def train_without_epochs(self):
        self.iterator = cycle(self.loader)
        while not (self.loader.is_done if IN_JOB else self.steps >= self.limit):
            self.take_step(next(self.iterator) for _ in range(ACCUMULATION))

    def take_step(self, batches):
        for batch in batches:
            self.backward(batch)
        self.update()
        self.count_step()

    def backward(self, batch, scale=1):
        loss = self.model(**batch)["loss"]
        self.accelerator.backward(loss * scale)
        return loss.detach()

    def update(self):
        self.optimizer.step()
        self.scheduler.step()
        self.optimizer.zero_grad()

    def count_step(self):
        self.steps += 1
        if self.average:
            self.average.update(self.model)
        if training.is_due_to_save(self.steps):
            folder = self.accelerator.save_state(f"checkpoint-{self.steps}")
            Path(folder, "complete").touch()  # an event may interrupt the saving
            training.note_saved(probe.steps, folder)

    def evaluate(self):
        self.model.eval()
        with torch.no_grad():
            for batch in self.held_out:
                self.accelerator.gather_for_metrics(self.model(**batch)["loss"].repeat(BATCH_SIZE))
        self.model.train()


if __name__ == "__main__":
    Script().run()
