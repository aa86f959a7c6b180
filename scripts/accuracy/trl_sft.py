"""Fine-tunes SmolLM2-135M with an unchanged `trl sft` command, and scores the adapter that it saves.

The model learns to answer a question of BANKING77 with its intent. One machine trains without gradkv. Several are
processes on this one, with the modelled timings of 40 million trained parameters across an ocean.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import click
import peft
import torch
import transformers

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from scripts.accuracy.worth.common.banking import TRAINING, questions

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
SAMPLES, WORDS = 1200, 12
TIMINGS = {"step": 12, "exchange": 7.2, "latency": 0.8, "parameters": 40_000_000}
RECIPE = f"""
model_name_or_path: {MODEL}
datasets:
  - path: json
    data_files: train.json
output_dir: out
use_peft: true
lora_target_modules: all-linear
learning_rate: 2.0e-4
num_train_epochs: 1
per_device_train_batch_size: 4
activation_checkpointing: false
dtype: float32
bf16: false
report_to: none
"""


def score(adapter: Path, samples: list[dict[str, str]]) -> str:
    """An answer is right if greedy decoding would give all of its tokens."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    base = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    model = peft.PeftModel.from_pretrained(base, adapter).merge_and_unload().eval().requires_grad_(False)
    losses, right = [], 0
    for sample in samples:
        answer = tokenizer.encode(sample["completion"] + tokenizer.eos_token)
        tokens = torch.tensor([tokenizer.encode(sample["prompt"]) + answer[:-1]])
        logits = model(tokens, logits_to_keep=len(answer)).logits[0]
        losses.append(torch.nn.functional.cross_entropy(logits, torch.tensor(answer), reduction="none"))
        right += logits.argmax(1).tolist() == answer
    return f"accuracy {100 * right / len(samples):.1f}, held-out loss {torch.cat(losses).mean():.3f}"


@click.command(help=__doc__)
@click.option("--machines", type=click.IntRange(1), default=1, show_default=True)
@click.option("--samples", "count", type=click.IntRange(1, TRAINING), default=SAMPLES, show_default=True)
@click.option("--seed", type=click.IntRange(0), default=0, show_default=True)
def main(machines: int, count: int, seed: int) -> None:
    samples = [
        {"prompt": " ".join(text.split()[:WORDS]) + " Topic:", "completion": " " + intent.replace("_", " ")}
        for text, intent in questions()
    ]
    launcher = ["gradkv", "launch", "--local-steps", "-n", str(machines), "--"] if machines > 1 else []
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "train.json").write_text(json.dumps(samples[:count]))
        Path(folder, "sft.yaml").write_text(f"{RECIPE}seed: {seed}\n")
        environment = os.environ | {"KVSTORE_TIMINGS": json.dumps(TIMINGS)}
        subprocess.run([*launcher, "trl", "sft", "--config", "sft.yaml"], cwd=folder, env=environment, check=True)
        click.echo(f"--machines {machines}: {score(Path(folder, 'out'), samples[TRAINING:])}")


if __name__ == "__main__":
    main()
