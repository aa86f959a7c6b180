"""README's fine-tuning on three machines, each a directory of its own. The first one is killed half-way.

    python -m scripts.tools.unchanged.takeover build/takeover

Its directory is deleted, and the second machine takes over with the command that its `join` prints. Undisturbed jobs
with several seeds are the comparison. The text is verses of the Bible, numbered so that they can be counted.
"""

from __future__ import annotations

import random
import re
import shlex
import shutil
import signal
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

import click

from scripts.accuracy.language import verses
from scripts.tools.unchanged.scenario import NO_LIMIT, Machine, free_port, wait, wait_for_success
from scripts.tools.unchanged.tools import EPOCHS, PYTHIA, TOOLS, Tool

RECORDS, HELD_OUT, BATCH = 384, 128, 2
MACHINES = ("first", "second", "third")
HALF_WAY = RECORDS * EPOCHS // BATCH // len(MACHINES) // 2
JOIN_AT = 12
"""The first machine waits there for the others, who can join only after a round."""


def hold_at(folder: Path, step: int) -> None:
    (folder / "gate.new").write_text(str(step))
    (folder / "gate.new").replace(folder / "gate")


def start(launch: str, tool: Tool, machines: Sequence[Machine]) -> None:
    """Return when all train."""
    first, *others = machines
    runs = [len(machine.runs) for machine in machines]
    first.start(launch)
    token = wait(lambda: re.search(r"gradkv join (gradkv\S+) --", first.output), first)[1]
    for machine in others:
        machine.start(f"gradkv join {token} -- {tool.train}")
    wait(lambda: all(len(machine.runs) > known for machine, known in zip(machines, runs, strict=True)), *machines)


def take_over(tool: Tool, lost: Machine, survivors: Sequence[Machine]) -> None:
    lost.close()
    shutil.rmtree(lost.folder)
    new = survivors[0]
    command = wait(lambda: re.search(r"^  gradkv launch (.*)", new.output, re.MULTILINE), *survivors)[1]
    for machine in survivors:
        machine.processes()[0].send_signal(signal.SIGINT)
    wait(lambda: all(machine.exit_code is not None for machine in survivors))
    hold_at(new.folder.parent, HALF_WAY + 2 * JOIN_AT)
    start(f"gradkv launch --host 127.0.0.1 {command}", tool, survivors)


def run(tool: Tool, folder: Path, is_disturbed: bool) -> tuple[Path, Counter[int]]:
    """Return the adapter's directory, and how often each record was trained on, with the steps that were lost."""
    folder.mkdir(parents=True)
    with ExitStack() as stack:
        machines = [stack.enter_context(closing(Machine(tool, Path(sys.executable), folder / n))) for n in MACHINES]
        options = f"-n 1 --max-workers 8 --host 127.0.0.1:{free_port()} --checkpoint-dir saved"
        hold_at(folder, JOIN_AT)
        start(f"gradkv launch --local-steps {options} -- {tool.train}", tool, machines)
        runs = []
        if is_disturbed:
            hold_at(folder, HALF_WAY)
            wait(lambda: any(machine.has_reached(HALF_WAY) for machine in machines), *machines)
            lost, *machines = machines
            runs = lost.runs
            take_over(tool, lost, machines)
        hold_at(folder, NO_LIMIT)
        for machine in machines:
            wait_for_success(machine)
            runs += machine.runs
    text = " ".join(step["text"] for steps in runs for step in steps)
    return machines[0].folder / "out", Counter(map(int, re.findall(r"record (\d+)", text)))


def held_out_loss(adapter: Path, lines: Sequence[str]) -> float:
    import peft
    import torch
    import transformers

    model = peft.AutoPeftModelForCausalLM.from_pretrained(adapter, dtype=torch.float32)
    rows = transformers.AutoTokenizer.from_pretrained(adapter)(list(lines), max_length=64, truncation=True).input_ids
    with torch.no_grad():
        losses = [model(tokens, labels=tokens).loss.item() for tokens in (torch.tensor([row]) for row in rows)]
    return float(sum(losses) / len(losses))


@click.command(help=__doc__, context_settings={"show_default": True})
@click.argument("directory", type=click.Path(file_okay=False, resolve_path=True, path_type=Path))
@click.option("--model", default=PYTHIA)
@click.option("--seeds", type=click.IntRange(0), default=3, help="So many undisturbed jobs follow.")
def main(directory: Path, model: str, seeds: int) -> None:
    sample = random.Random(0).sample(verses(), RECORDS + HELD_OUT)
    lines = [f"record {number}: {text}" for number, (_, text) in enumerate(sample)]
    files = {**TOOLS["trl-sft"].files, "train.txt": "\n".join(lines[:RECORDS])}
    for name, seed in [("takeover", 0), *(("undisturbed", seed) for seed in range(seeds))]:
        # Packing would cut the records' numbers apart.
        train = f"trl sft --config sft.yaml --model_name_or_path {shlex.quote(model)} --packing false --seed {seed}"
        tool = replace(TOOLS["trl-sft"], files=files, train=train)
        adapter, counts = run(tool, directory / f"{name}-{seed}", is_disturbed=name == "takeover")
        click.echo(
            f"{name}, seed {seed}: held-out loss {held_out_loss(adapter, lines[RECORDS:]):.4f}; "
            f"{counts.total() / RECORDS:.2f} epochs for {EPOCHS}, and no record fewer than "
            f"{min(counts[number] for number in range(RECORDS))} times"
        )


if __name__ == "__main__":
    main()
