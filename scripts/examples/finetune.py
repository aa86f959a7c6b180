"""Fine-tune a Hugging Face causal language model on a text file. Needs `pip install '.[huggingface]'` in a clone.

gradkv launch -n 2 -s 2 -- python scripts/examples/finetune.py book.txt  # several machines: docs/how_to/internet.md
"""

import os
from typing import Any, TextIO

import click
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, get_inverse_sqrt_schedule

import kvstore
from kvstore.bindings.torch import LocalSteps, wrap_in_ddp

LENGTH, HELD_OUT, WARMUP = 64, 64, 5  # tokens per sequence, sequences never trained on, warm-up steps


def tokenize(text: str, name: str) -> tuple[torch.Tensor, torch.Tensor]:
    tokens = AutoTokenizer.from_pretrained(name)(text, verbose=False).input_ids
    if len(tokens) < 2 * HELD_OUT * LENGTH:
        raise click.UsageError(f"the text is too short: {len(tokens)} tokens, at least {2 * HELD_OUT * LENGTH} needed")
    sequences = torch.tensor(tokens).unfold(0, LENGTH, LENGTH)
    order = torch.randperm(len(sequences), generator=torch.Generator().manual_seed(0))
    return sequences[order[HELD_OUT:]], sequences[order[:HELD_OUT]]


def train_step(model: torch.nn.Module, optimizer: torch.optim.Optimizer, tokens: torch.Tensor) -> None:
    optimizer.zero_grad()
    model.train()(tokens, labels=tokens).loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()


def evaluate(model: torch.nn.Module, data: torch.Tensor) -> float:
    with torch.no_grad():
        return float(sum(model.eval()(part, labels=part).loss * len(part) for part in data.split(2)) / len(data))


@click.command(context_settings={"show_default": True})
@click.argument("text", type=click.File(encoding="utf-8", errors="replace"))
@click.option("--model", "name", default="EleutherAI/pythia-14m", help="Model name on the Hub, or a directory.")
@click.option("--steps", type=click.IntRange(1), default=200)
@click.option("--batch", type=click.IntRange(1), default=2, help="Sequences per process and step.")
@click.option("--lr", type=click.FloatRange(0, min_open=True), default=5e-5, help="Peak learning rate.")
@click.option("--sync-every", default="auto", help="Steps per round, or auto.")
@click.option("--out", type=click.Path(file_okay=False, writable=True), default="finetuned", help="Output directory.")
def main(text: TextIO, name: str, steps: int, batch: int, lr: float, sync_every: Any, out: str) -> None:
    data, held_out = tokenize(text.read(), name)
    kv = None if "WORLD_SIZE" in os.environ else kvstore.create("dist_sync")  # under torchrun, LocalSteps creates it
    local_rank = int(os.environ["LOCAL_RANK"]) if kv is None else kv.local_rank
    device = f"cuda:{local_rank % torch.cuda.device_count()}" if torch.cuda.is_available() else "cpu"
    torch.get_device_module(device).set_device(device)
    torch.set_flush_denormal(True)  # denormal numbers slow a CPU down severalfold
    model = wrapped = AutoModelForCausalLM.from_pretrained(name).float().to(device)
    if kv is None:
        torch.distributed.init_process_group()
        wrapped = wrap_in_ddp(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr, fused=True)
    schedule = get_inverse_sqrt_schedule(optimizer, WARMUP)
    local = LocalSteps(model, optimizer=optimizer, ddp=() if kv else wrapped, sync_every=sync_every, delay="auto")
    for tokens in local.share_data(torch.utils.data.DataLoader(data, batch), steps=steps, scheduler=schedule):
        if local_rank == 0 and local.steps % 50 == 0:
            print(f"step {local.steps}: held-out loss {evaluate(model, held_out.to(device)):.4f}", flush=True)
        train_step(wrapped, optimizer, tokens.to(device))
        schedule.step()
        local.step()
    local.finish()
    stats = local.stats()
    if local_rank == 0:  # all ranks hold the same weights, so each machine saves its own copy
        model.save_pretrained(out)
        AutoTokenizer.from_pretrained(name).save_pretrained(out)
        print(f"step {steps}: held-out loss {evaluate(model, held_out.to(device)):.4f}, saved in {out}")
        speed, sent = stats["steps_per_second"] * local.replica_size * batch * LENGTH, stats["total"]["sent_bytes"]
        print(f"{speed:,.0f} tokens/s, computing {stats['training_share']:.0%} of the time, {sent / 1e6:,.1f} MB sent")


if __name__ == "__main__":
    main()
