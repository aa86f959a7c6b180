"""One machine of the job of `upgrades.py`: `upgrade_job.py trainer|accelerate stop|finish`.

It writes the samples and the learning rate of each step to `report.json`. With `stop` it then waits to be pre-empted,
once it has trained on its share of half the job. The Trainer's script does not mention gradkv.
"""

import json
import sys
import threading
from pathlib import Path

import torch
import transformers

SAMPLES, EPOCHS, BATCH, ACCUMULATION = 320, 3, 2, 4
INPUTS = torch.randn(SAMPLES, 4, generator=torch.Generator().manual_seed(0))


class Training:
    def __init__(self, stops):
        torch.manual_seed(stops)  # a resumed job must not get the right weights by chance
        self.model, self.stops, self.steps = torch.nn.Linear(4, 4), stops, []

    def loss(self, samples):
        return (self.model(INPUTS[samples]) - INPUTS[samples]).square().mean()

    def train_on(self, samples, step, optimizer):
        if not self.steps or self.steps[-1]["step"] != step:
            if self.stops and sum(len(one["samples"]) for one in self.steps) >= SAMPLES * EPOCHS / 4:
                self.write_report()
                sys.stdout.write("waiting half-way\n")
                sys.stdout.flush()
                threading.Event().wait()
            loss = self.loss(slice(None)).item()
            self.steps.append({"step": step, "rate": optimizer.param_groups[0]["lr"], "loss": loss, "samples": []})
        self.steps[-1]["samples"] += samples.tolist()
        return self.loss(samples)

    def write_report(self):
        report = {"steps": self.steps, "loss": self.loss(slice(None)).item(), "weights": self.model.weight.tolist()}
        Path("report.json").write_text(json.dumps(report))


def trainer(training):
    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, **_):
            return training.train_on(inputs["input"], self.state.global_step, self.optimizer)

    arguments = transformers.TrainingArguments(
        "out", num_train_epochs=EPOCHS, per_device_train_batch_size=BATCH, gradient_accumulation_steps=ACCUMULATION,
        learning_rate=0.01, save_strategy="no", use_cpu=True, report_to="none", disable_tqdm=True,
    )  # fmt: skip
    Trainer(training.model, arguments, train_dataset=[{"input": sample} for sample in range(SAMPLES)]).train()


def accelerate(training):
    from accelerate import Accelerator

    from kvstore.bindings.accelerate import use_local_steps

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=ACCUMULATION)
    optimizer = torch.optim.AdamW(training.model.parameters(), 0.01)
    loader = torch.utils.data.DataLoader(range(SAMPLES), BATCH)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, EPOCHS * len(loader) // ACCUMULATION)
    model, optimizer, loader, scheduler = accelerator.prepare(training.model, optimizer, loader, scheduler)
    local = use_local_steps(accelerator, model, optimizer, sync_every="auto")
    loader = local.share_data(loader, epochs=EPOCHS)
    for _ in range(EPOCHS):
        for samples in loader:
            with accelerator.accumulate(model):
                accelerator.backward(training.train_on(samples, local.steps, optimizer))
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()


if __name__ == "__main__":
    training = Training(stops=sys.argv[2] == "stop")
    {"trainer": trainer, "accelerate": accelerate}[sys.argv[1]](training)
    training.write_report()
