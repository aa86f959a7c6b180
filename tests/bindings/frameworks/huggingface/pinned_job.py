"""A Trainer with pinned rounds, which prints a digest of its model. With an argument, its steps take uneven times."""

import hashlib
import random
import sys
import tempfile
import time

import torch
import transformers

from kvstore.bindings.huggingface import LocalStepsCallback

IS_LOADED = len(sys.argv) > 1
accumulations = []


class Model(torch.nn.Module):
    """The labels are noise, so the machines' updates differ, and the job changes its division as it trains."""

    def __init__(self):
        super().__init__()
        layers = torch.nn.Linear(32, 64), torch.nn.Dropout(0.1), torch.nn.Linear(64, 32)
        self.layers = torch.nn.Sequential(*layers)

    def forward(self, inputs, labels):
        return {"loss": (self.layers(inputs) - labels).square().mean()}


class Probe(transformers.TrainerCallback):
    def on_pre_optimizer_step(self, args, *_, **others):
        if accumulations[-1:] != [int(args.gradient_accumulation_steps)]:
            accumulations.append(int(args.gradient_accumulation_steps))
        busy_until = time.monotonic() + IS_LOADED * random.SystemRandom().choice([0, 0, 0, 0.03])
        while time.monotonic() < busy_until:
            pass


torch.manual_seed(0)
rows = [{"inputs": inputs, "labels": labels} for inputs, labels in torch.randn(2048, 2, 32)]
with tempfile.TemporaryDirectory() as folder:
    arguments = transformers.TrainingArguments(
        folder, per_device_train_batch_size=2, gradient_accumulation_steps=4, num_train_epochs=1, learning_rate=1e-3,
        use_cpu=True, report_to=[], save_strategy="no", disable_tqdm=True,
    )  # fmt: skip
    trainer = transformers.Trainer(Model(), arguments, train_dataset=rows, callbacks=[Probe()])
    LocalStepsCallback(sync_every=6, delay=2, share_data=True, divide_accumulation=True).attach(trainer)
    trainer.train()
weights = torch.cat([parameter.detach().flatten() for parameter in trainer.model.parameters()])
sys.stdout.write(f"result: {hashlib.sha256(weights.numpy().tobytes()).hexdigest()} {accumulations}\n")
