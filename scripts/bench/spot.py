"""Compares the loss of a fine-tune on spot machines with that of an undisturbed one. It needs root, on Linux.

    python scripts/bench/spot.py                       # all five loops
    python scripts/bench/spot.py trainer sft --text book.txt

Three machines train, each behind a link of its own. In the second run one is pre-empted, another joins, and the first
reboots. Both runs end when the data has been seen equally often.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO

import click

sys.path.pop(0)  # transformers would take this folder's kernels.py for the package of that name
sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from scripts.bench.finetune.__main__ import read_text
from scripts.bench.network import PROFILES
from scripts.tools.spot import checks, driver
from scripts.tools.spot.plan import FIRST, LOOPS, PYTHON, SAMPLES, TOKENS, Event, Plan

LENGTH, HELD_OUT = 32, 128
EVENTS = (
    Event("preempt", machine=2, share=0.1),
    Event("join", machine=3, share=0.2),
    Event("reboot", FIRST, share=0.5, moment="at a checkpoint"),
)


def prepare(name: str, text: str, folder: Path) -> None:
    """Save the model and the tokens where the machines, which have no internet, can read them."""
    import torch
    from safetensors.torch import save_file
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokens = torch.tensor(AutoTokenizer.from_pretrained(name)(text, verbose=False).input_ids)
    if len(tokens) < 2 * (SAMPLES + HELD_OUT) * LENGTH:
        raise click.UsageError(f"--text has {len(tokens)} tokens; needed: {2 * (SAMPLES + HELD_OUT) * LENGTH}")
    rows = tokens.unfold(0, LENGTH, LENGTH).unique(dim=0)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    AutoModelForCausalLM.from_pretrained(name).float().save_pretrained(folder)
    save_file({"train": rows[:SAMPLES].clone(), "held_out": rows[-HELD_OUT:].clone()}, folder / TOKENS)


def measure(plan: Plan, folder: Path) -> tuple[float, int]:
    """Return the held-out loss as a share of the pretrained model's, and the number of samples that counted."""
    folder.mkdir()
    try:
        outcome = driver.run(plan, folder)
    except driver.RunError as error:
        raise click.ClickException(f"{error}; see {folder}") from error
    if len(set(outcome.models.values())) != 1:
        raise click.ClickException(f"the machines did not save one model; see {folder}")
    _, loss = outcome.models[FIRST]
    return loss, sum(len(step.samples) for step in checks.counted_steps(outcome))


@click.command(help=__doc__, context_settings={"show_default": True})
@click.argument("loops", nargs=-1, type=click.Choice(LOOPS))
@click.option("--model", default="EleutherAI/pythia-14m", help="A name on the Hugging Face Hub, or a folder.")
@click.option("--text", type=click.File("rb"), help="Default: Debian's bible-kjv.")
@click.option("--link", type=click.Choice(list(PROFILES)), default="home", help="Each machine's link.")
@click.option("--epochs", type=click.IntRange(2), default=2)
def main(loops: tuple[str, ...], model: str, text: BinaryIO | None, link: str, epochs: int) -> None:
    if os.geteuid():
        raise click.UsageError("only root can make the machines' namespaces")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the machines are removed
    folder = Path(tempfile.mkdtemp(prefix="spot-"))
    prepare(model, read_text(text), folder / "pretrained")
    rows = []
    for loop in loops or LOOPS:
        plan = Plan(loop, (PYTHON,) * 3, epochs, checkpoint_every=2, link=link, pretrained=str(folder / "pretrained"))
        loss, samples = measure(plan, folder / f"{loop}-undisturbed")
        other_loss, other_samples = measure(replace(plan, events=EVENTS), folder / f"{loop}-disturbed")
        change = other_loss / loss - 1
        rows.append(f"| {loop} | {loss:.4f} | {other_loss:.4f} ({change:+.2%}) | {samples}, {other_samples} |")
        print(rows[-1], flush=True)
    print("\n| loop | undisturbed | disturbed | samples |", "|---|--:|--:|--:|", *rows, sep="\n")
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
