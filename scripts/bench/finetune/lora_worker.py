"""One worker of lora.py: an ordinary script for the Trainer, and a callback that measures it."""

from __future__ import annotations

import faulthandler
import gc
import json
import sys
import time
from pathlib import Path
from typing import Any

import psutil
import torch
import torch.distributed as dist
import transformers
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file

from kvstore.bindings.huggingface import LocalStepsCallback
from scripts.bench.network import traffic
from scripts.examples.finetune import WARMUP, evaluate


def counters() -> tuple[float, int, int]:
    """Return the time, the bytes that this host has sent, and the collectives of the group of all processes."""
    return time.perf_counter(), traffic()[1], dist.group.WORLD._get_sequence_number_for_group()


def expect_progress(timeout: float) -> None:
    """Print all stacks and exit, unless this is called again within `timeout` seconds. It needs no GIL."""
    faulthandler.dump_traceback_later(timeout, exit=True)


class Meter(transformers.TrainerCallback):  # type: ignore[misc]
    """Start-up lasts until the end of the first step. Resident memory is read after each third of the steps."""

    def __init__(self, timeout: float) -> None:
        self.timeout = timeout
        self.megabytes: dict[str, list[int]] = {"worker": [], "server": []}

    def on_step_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        expect_progress(self.timeout)
        if state.global_step == 1:
            self.first = counters()
        if state.global_step in {state.max_steps * third // 3 for third in (1, 2, 3)}:
            worker = psutil.Process()
            self.megabytes["worker"].append(worker.memory_info().rss // 10**6)
            for child in worker.children(recursive=True):
                if child.cmdline()[-2:] == ["kvstore.server", "server"]:
                    self.megabytes["server"].append(child.memory_info().rss // 10**6)


def main(job: dict[str, Any], folder: Path) -> None:
    expect_progress(job["timeout"])
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    torch.set_flush_denormal(True)
    torch.manual_seed(job["seed"])
    tokens = load_file(folder / "tokens.safetensors")
    model = transformers.AutoModelForCausalLM.from_pretrained(job["model"]).float()
    model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear"))
    args = transformers.TrainingArguments(
        str(folder / "out"), max_steps=job["steps"], per_device_train_batch_size=job["batch"], learning_rate=job["lr"],
        warmup_steps=WARMUP, seed=job["seed"], logging_steps=100, save_strategy="no", report_to=[], disable_tqdm=True,
        use_cpu=True,
    )  # fmt: skip
    meter = Meter(job["timeout"])
    data = [{"input_ids": sequence, "labels": sequence} for sequence in tokens["train"]]
    trainer = transformers.Trainer(model, args, train_dataset=data)
    if job["local"]:
        LocalStepsCallback(**job["local"]).attach(trainer)
    trainer.add_callback(meter)
    trainer.remove_callback(transformers.PrinterCallback)

    def held_out_loss() -> float:
        part = tokens["held_out"][args.process_index :: args.world_size]
        total = torch.tensor(evaluate(model, part) * len(part))
        dist.all_reduce(total)
        return float(total) / len(tokens["held_out"])

    before = None if job["local"] else held_out_loss()
    dist.barrier()
    began = time.perf_counter()
    trainer.train()
    seconds, sent, collectives = (last - first for last, first in zip(counters(), meter.first, strict=True))
    steps = job["steps"] - 1
    result: dict[str, Any] = {"throughput": steps / seconds, "kb": sent / steps / 1000}
    result["collectives"] = collectives / steps
    blocked = sum(entry.get("gradkv/communication_seconds", 0.0) for entry in trainer.state.log_history)
    result |= {"blocked": f"{blocked / seconds:.1%}" if job["local"] else "", "start": meter.first[0] - began}
    result |= {name: ", ".join(map(str, sizes)) for name, sizes in meter.megabytes.items()}
    result |= {"before": before, "loss": held_out_loss()}
    if args.process_index == 0:
        (folder / "result.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main(json.loads(sys.argv[1]), Path(sys.argv[2]))
    # DDP must be freed before its process group. As the group's last owner it would join gloo's threads while it holds
    # the GIL, which they need to free their last collective: a deadlock in PyTorch 2.13.
    gc.collect()
    dist.destroy_process_group()
