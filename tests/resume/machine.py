"""One machine of the job of `two_machines.py`: a Trainer with local steps, shared data and periodic checkpoints.

    machine.py SYNC_EVERY SAMPLES STEPS

With STEPS of 0 it trains for `ROUNDS` rounds, and then waits to be pre-empted. Otherwise it writes `report.json`, with
the state in which it began and its final weights.
"""

from __future__ import annotations

import json
import os
import sys
import threading
from pathlib import Path
from typing import Any

import torch
import transformers

from kvstore.bindings.huggingface import LocalStepsCallback

ROUNDS = 8
"""By then `sync_every="auto"` has left the length that a new job begins with."""
WIDTH = 4


def hide_other_disks() -> None:
    """Both machines are this computer, so point the job's settings at a folder that this one does not have."""
    for disk in Path.cwd().parent.iterdir():
        if disk != Path.cwd():
            for name in [name for name in os.environ if name.startswith("KVSTORE_")]:
                os.environ[name] = os.environ[name].replace(str(disk), f"{disk}-elsewhere")


def flat(tensors: Any) -> list[float]:
    return [value for tensor in tensors for value in tensor.flatten().tolist()]


def main(sync_every: str, samples: int, steps: int) -> None:
    torch.manual_seed(steps)  # a resumed job must not get the right weights by chance
    model = torch.nn.Linear(WIDTH, WIDTH)
    data = [{"input": torch.arange(1.0, WIDTH + 1).mul(number).sin()} for number in range(samples)]
    length = int(sync_every) if sync_every.isdecimal() else sync_every
    # A recorded job takes whole steps, as every job up to 0.10.0 did by default. A resumed one has the defaults.
    divides = None if steps else False
    callback = LocalStepsCallback(
        length, share_data=True, divide_accumulation=divides, balance=False, compression_params=None
    )
    start: dict[str, Any] = {}

    class Trainer(transformers.Trainer):
        def compute_loss(self, model: torch.nn.Module, inputs: dict[str, torch.Tensor], **_: Any) -> torch.Tensor:
            noise = torch.rand(())
            if not start:
                start.update(
                    step=self.state.global_step,
                    weights=flat(model.parameters()),
                    momentum=flat(state["exp_avg"] for state in self.optimizer.state.values()),
                    batch=flat(inputs["input"]),
                    sync_every=callback.local.sync_every,
                    logged_steps=[logs["step"] for logs in self.state.log_history],
                    noise=noise.item(),
                )
            if not steps and callback.local.kvstore.round >= ROUNDS:
                sys.stdout.write(f"waiting at step {self.state.global_step}\n")
                sys.stdout.flush()
                threading.Event().wait()
            return (model(inputs["input"]) - inputs["input"] - noise).square().mean()

    arguments = transformers.TrainingArguments(
        "out", max_steps=steps or 10_000, learning_rate=0.01, lr_scheduler_type="constant", logging_steps=10,
        per_device_train_batch_size=2, save_strategy="no", use_cpu=True, report_to="none", disable_tqdm=True,
    )  # fmt: skip
    trainer = Trainer(model, arguments, train_dataset=data)
    callback.attach(trainer)
    trainer.train()
    end = {"step": trainer.state.global_step, "weights": flat(model.parameters())}
    Path("report.json").write_text(json.dumps({"start": start, "end": end}))


if __name__ == "__main__":
    hide_other_disks()
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
