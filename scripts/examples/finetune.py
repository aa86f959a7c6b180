"""Fine-tune a Hugging Face causal language model on a text file. Needs `pip install '.[huggingface]'` in a clone.

gradkv launch -n 2 -s 2 -- python scripts/examples/finetune.py book.txt  # several machines: docs/how_to/internet.md

Every machine runs this script on the same text. It is an ordinary PyTorch loop with four more calls, which are numbered
in `main`. On a machine with several GPUs, replace `python` by `torchrun --standalone --nproc-per-node gpu`.
With `gradkv launch --checkpoint-dir DIR`, the same command resumes a job that was stopped.
"""

import codecs
import io
import os
from typing import Any, BinaryIO

import click
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, get_inverse_sqrt_schedule

import kvstore
from kvstore.bindings.torch import LocalSteps, wrap_in_ddp

LENGTH = 64  # tokens per sequence
HELD_OUT = 64  # sequences that are never trained on
WARMUP = 5  # steps until the peak learning rate
EVALUATE_EVERY = 50  # steps


def decode(data: bytes, encoding: str | None = None) -> str:
    """Return a file's text. Only Unicode is recognized, because a wrong guess would train on garbled text."""
    if data.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        encoding = "utf-32"
    elif data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        encoding = "utf-16"
    elif data.startswith(codecs.BOM_UTF8) or encoding is None:
        encoding = "utf-8"

    likely = "utf-16-le (UTF-16)" if b"\0" in data else "cp1252 (Windows-1252)"
    remedy = f"Save it as UTF-8, or give finetune.py its --encoding, such as {likely}"
    try:
        text = io.TextIOWrapper(io.BytesIO(data), encoding).read()  # this also unifies the line endings
    except (UnicodeError, LookupError) as error:
        raise click.UsageError(f"the text cannot be read as {encoding}: {error}. {remedy}") from error
    if "\0" in text:
        raise click.UsageError(f"the text has NUL characters when it is read as {encoding}. {remedy}")
    return text.removeprefix("\N{BYTE ORDER MARK}")


def tokenize(text: str, name: str) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the sequences to train on, and the held-out ones."""
    tokenizer = AutoTokenizer.from_pretrained(name)
    tokens = tokenizer(text, verbose=False).input_ids
    needed = 2 * HELD_OUT * LENGTH
    if len(tokens) < needed:
        raise click.UsageError(f"the text is too short: {len(tokens)} tokens, at least {needed} needed")
    sequences = torch.tensor(tokens).unfold(0, LENGTH, LENGTH)
    # The split is seeded. Otherwise one machine would train on what another holds out.
    order = torch.randperm(len(sequences), generator=torch.Generator().manual_seed(0))
    return sequences[order[HELD_OUT:]], sequences[order[:HELD_OUT]]


def choose_device(local_rank: int) -> str:
    """Give each process of this machine a GPU of its own, as far as there are enough."""
    if not torch.cuda.is_available():
        return "cpu"
    device = f"cuda:{local_rank % torch.cuda.device_count()}"
    torch.cuda.set_device(device)
    return device


def train_step(model: torch.nn.Module, optimizer: torch.optim.Optimizer, tokens: torch.Tensor) -> None:
    """An ordinary optimizer step. It sends nothing to other machines."""
    model.train()
    optimizer.zero_grad()
    loss = model(tokens, labels=tokens).loss
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()


def evaluate(model: torch.nn.Module, data: torch.Tensor) -> float:
    """Return the mean loss of the sequences."""
    model.eval()
    total = 0.0
    with torch.no_grad():
        for tokens in data.split(2):
            total += model(tokens, labels=tokens).loss * len(tokens)
    return float(total / len(data))


@click.command(context_settings={"show_default": True})
@click.argument("text", type=click.File("rb"))
@click.option("--encoding", help="Of TEXT, if it is not UTF-8 and has no byte order mark. For example cp1252.")
@click.option("--model", "name", default="EleutherAI/pythia-14m", help="Model name on the Hub, or a directory.")
@click.option("--steps", type=click.IntRange(1), default=200)
@click.option("--batch", type=click.IntRange(1), default=2, help="Sequences per process and step.")
@click.option("--lr", type=click.FloatRange(0, min_open=True), default=5e-5, help="Peak learning rate.")
@click.option("--sync-every", default="auto", help="Steps per round, or auto.")
@click.option("--out", type=click.Path(file_okay=False, writable=True), default="finetuned", help="Output directory.")
def main(
    text: BinaryIO, encoding: str | None, name: str, steps: int, batch: int, lr: float, sync_every: Any, out: str
) -> None:
    data, held_out = tokenize(decode(text.read(), encoding), name)

    under_torchrun = "WORLD_SIZE" in os.environ
    if under_torchrun:  # LocalSteps then creates the store, so that only one process per machine sends
        local_rank = int(os.environ["LOCAL_RANK"])
    else:
        store = kvstore.create("dist_sync")  # joins the job, which numbers the workers of each machine
        local_rank = store.local_rank
    device = choose_device(local_rank)
    held_out = held_out.to(device)
    torch.set_flush_denormal(True)  # denormal numbers slow a CPU down severalfold

    model = AutoModelForCausalLM.from_pretrained(name).float().to(device)
    wrapped = model
    if under_torchrun:  # the processes of one machine average their gradients in every step
        torch.distributed.init_process_group()
        wrapped = wrap_in_ddp(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr, fused=True)
    schedule = get_inverse_sqrt_schedule(optimizer, WARMUP)

    # 1. All machines start from the same weights. With `delay`, training continues while a round is being sent.
    ddp = wrapped if under_torchrun else ()
    local = LocalSteps(model, optimizer=optimizer, ddp=ddp, sync_every=sync_every, delay="auto")

    # 2. Each machine gets other samples. One that joins or resumes continues at the job's step and learning rate.
    rows = torch.utils.data.DataLoader(data, batch)  # type: ignore[arg-type]  # a tensor serves as a dataset
    loader = local.share_data(rows, steps=steps, scheduler=schedule)
    local.add_interval(EVALUATE_EVERY)  # a slower machine may skip other steps

    for tokens in loader:
        if local_rank == 0 and local.steps % EVALUATE_EVERY == 0:
            print(f"step {local.steps}: held-out loss {evaluate(model, held_out):.4f}", flush=True)
        train_step(wrapped, optimizer, tokens.to(device))
        schedule.step()
        # 3. Every `sync_every` steps, this starts a round, which merges what the machines have learned.
        local.step()

    # 4. A last round gives all machines the same weights, so each can save its own copy.
    local.finish()

    stats = local.stats()
    if local_rank == 0:
        model.save_pretrained(out)
        AutoTokenizer.from_pretrained(name).save_pretrained(out)
        print(f"step {local.steps}: held-out loss {evaluate(model, held_out):.4f}, saved in {out}")
        speed = stats["steps_per_second"] * local.replica_size * batch * LENGTH
        megabytes = stats["total"]["sent_bytes"] / 1e6
        print(f"{speed:,.0f} tokens/s, computing {stats['training_share']:.0%} of the time, {megabytes:,.1f} MB sent")


if __name__ == "__main__":
    main()
