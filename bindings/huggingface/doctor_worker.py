"""The training script of `gradkv doctor`: LoRA on a tiny random Llama, to which `launch --local-steps` attaches.

It writes the fields of `server.doctor.DoctorWorkerResult` to worker-RANK.json, and its adapter to adapter-RANK.
"""

from __future__ import annotations

import json
import logging
from pathlib import Path
from typing import TYPE_CHECKING

import peft
import torch
import transformers

from kvstore.bindings.huggingface.automatic import job_settings
from kvstore.bindings.huggingface.publishing import own_worker

if TYPE_CHECKING:
    from transformers import TrainerControl, TrainerState, TrainingArguments

ROUNDS = 6
"""The number of rounds that the data suffices for, with two workers."""
TIMED_ROUNDS = 2
BATCH = 4
TOKENS = 16
VOCABULARY = 64


class RoundTimer(transformers.TrainerCallback):  # type: ignore[misc,unused-ignore]
    """A callback that profiles `TIMED_ROUNDS` rounds, and keeps each stage's mean time in `milliseconds`.

    It takes rounds in the middle of the run, since the first ones also compile kernels and upload weights.
    """

    def __init__(self, sync_every: int) -> None:
        """Create a CPU profiler, which will run from the last step of the third round for `TIMED_ROUNDS` rounds."""
        self._first_step = 3 * sync_every - 1
        self._last_step = self._first_step + TIMED_ROUNDS * sync_every
        self._profiler = torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU])
        self.milliseconds: dict[str, float] = {}

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: object
    ) -> None:
        """Start the profiler before the timed rounds. After them, stop it and read the `gradkv::` stages."""
        if state.global_step == self._first_step:
            self._profiler.start()
        elif state.global_step == self._last_step:
            self._profiler.stop()
            for event in self._profiler.key_averages():
                if event.key.startswith("gradkv::"):
                    # The profiler's times are in microseconds.
                    self.milliseconds[event.key.removeprefix("gradkv::")] = event.cpu_time_total / 1e3 / TIMED_ROUNDS


def describe_device() -> str:
    """Return one line about the training device: the first GPU, MPS or the CPU, and PyTorch's build."""
    build = f"ROCm {torch.version.hip}" if torch.version.hip else f"CUDA {torch.version.cuda}"
    if torch.cuda.is_available():
        gpu = torch.cuda.get_device_properties(0)
        return f"{gpu.name}, capability {gpu.major}.{gpu.minor}, {gpu.total_memory / 1e9:.0f} GB, {build}"
    if torch.backends.mps.is_available():
        return "MPS, whose rounds always run on the host"
    return f"CPU; PyTorch is built for {build if torch.version.hip or torch.version.cuda else 'CPUs only'}"


def new_model() -> peft.PeftModel:
    """Return a seeded one-layer Llama with a LoRA adapter.

    The adapter's matrices are large enough to be compressed. Eager attention is deterministic on a GPU.
    """
    transformers.set_seed(0)
    sizes = {"vocab_size": VOCABULARY, "hidden_size": 256, "intermediate_size": 256}
    config = transformers.AutoConfig.for_model("llama", num_hidden_layers=1, num_attention_heads=4, **sizes)
    model = transformers.AutoModelForCausalLM.from_config(config, attn_implementation="eager")
    return peft.get_peft_model(model, peft.LoraConfig(r=64, target_modules="all-linear", task_type="CAUSAL_LM"))


def train(rank: int) -> dict[str, object]:
    """Train the tiny model for one epoch, and save its adapter to adapter-RANK.

    Returns the losses before and after training, and the milliseconds of each stage of a round.
    """
    sync_every = job_settings()["sync_every"]
    model = new_model()

    # Each row counts upwards from its first token.
    rows = (torch.arange(2 * ROUNDS * sync_every * BATCH)[:, None] + torch.arange(TOKENS)) % VOCABULARY
    dataset = [{"input_ids": row, "labels": row} for row in rows]

    arguments = transformers.TrainingArguments(
        output_dir=f"adapter-{rank}",
        per_device_train_batch_size=BATCH,
        num_train_epochs=1,
        learning_rate=3e-3,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        dataloader_pin_memory=torch.cuda.is_available(),
    )

    timer = RoundTimer(sync_every)
    trainer = transformers.Trainer(model=model, args=arguments, train_dataset=dataset, callbacks=[timer])

    def loss() -> float:
        """Return the model's loss on a fixed batch, or 1e9 if that is not finite, because JSON has no NaN."""
        batch = rows[:VOCABULARY].to(arguments.device)
        with torch.no_grad():
            return float(model(input_ids=batch, labels=batch).loss.nan_to_num(1e9, 1e9))

    loss_before = loss()
    trainer.train()
    trainer.save_model()
    return {"losses": [loss_before, loss()], "milliseconds": timer.milliseconds}


def main() -> None:
    """Train as one worker, and write its report to worker-RANK.json.

    A first report, with only the device, is written before training, in case that crashes. Logged device problems are
    added to the final one.
    """
    rank = own_worker()
    path = Path(f"worker-{rank}.json")
    report: dict[str, object] = {"device": describe_device(), "has_gpu": torch.cuda.is_available()}

    # Write a first report now, in case training crashes.
    path.write_text(json.dumps(report))

    def note(record: logging.LogRecord) -> bool:
        """Copy a log record about a device problem into the report. As a logging filter, it lets all records pass."""
        if kind := getattr(record, "device_problem", None):
            report[kind] = record.getMessage()
        return True

    logging.getLogger("kvstore").addFilter(note)
    torch.set_num_threads(1)
    report |= train(rank)
    path.write_text(json.dumps(report))


if __name__ == "__main__":
    main()
