"""Fine-tune a language model over slow links with each system, and compare held-out loss over wall time.

\b
    python scripts/bench/finetune                      # as root; all systems
    python scripts/bench/finetune --only hook          # one again; the others' saved results stay
    python scripts/bench/finetune --report             # only rebuild the table and the plot

The training is that of scripts/examples/finetune.py. docs/measured/finetune.md describes the method.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import signal
import sys
import tempfile
from pathlib import Path
from typing import Any, TextIO

import click
import msgspec

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))
from kvstore.compression.policy import AUTO, CompressionPolicy, warm_up
from kvstore.errors import KVStoreError
from scripts.bench.finetune.driver import measure
from scripts.bench.finetune.results import PLOT, RESULTS, SYSTEMS, Results, Settings, load, save, table


def read_text(file: TextIO | None) -> str:
    from scripts.accuracy.language import bible

    return file.read() if file else bible()


def saved_results(folder: Path) -> Results:
    try:
        return load(folder)
    except (OSError, msgspec.DecodeError) as error:
        raise click.ClickException(f"cannot read {folder / RESULTS}: {error}") from error


def results_to_extend(folder: Path, settings: Settings) -> Results:
    """Return the results saved in the folder, if they are comparable, or empty ones."""
    if not (folder / RESULTS).exists():
        return Results(settings)
    results = saved_results(folder)
    saved, given = msgspec.structs.asdict(results.settings), msgspec.structs.asdict(settings)
    if differences := [f"{name} {saved[name]}, not {given[name]}" for name in saved if saved[name] != given[name]]:
        raise click.UsageError(f"{folder} has results for {'; '.join(differences)}: use those, or another --out")
    return results


def prepare(text: str, settings: Settings, tokens: Path) -> None:
    """Download the model, which the workers' hosts cannot; tokenize the text; compile the kernels, once for all."""
    import torch
    from safetensors.torch import save_file
    from transformers import AutoModelForCausalLM

    from scripts.examples.finetune import HELD_OUT, tokenize

    if not settings.workers <= settings.held_out <= HELD_OUT:
        raise click.UsageError(f"--held-out is {settings.held_out}; allowed: from --workers to {HELD_OUT}")
    try:
        train, held_out = tokenize(text, settings.model)
        AutoModelForCausalLM.from_pretrained(settings.model)
    except OSError as error:
        raise click.ClickException(f"cannot load --model {settings.model}: {error}") from error
    if settings.seed:  # 0 keeps the order of the example
        train = train[torch.randperm(len(train), generator=torch.Generator().manual_seed(settings.seed))]
    save_file({"train": train.clone(), "held_out": held_out[: settings.held_out].clone()}, tokens)
    warm_up(CompressionPolicy.parse(AUTO), announce=True)


POSITIVE = click.IntRange(1)


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--model", default="EleutherAI/pythia-14m", help="A name on the Hugging Face Hub, or a folder.")
@click.option("--text", type=click.File(encoding="utf-8", errors="replace"), help="Default: Debian's bible-kjv.")
@click.option("--workers", type=click.IntRange(2), default=2)
@click.option("--rate", type=click.FloatRange(0, min_open=True), default=100.0, help="Mbit/s of each link, each way.")
@click.option("--steps", type=POSITIVE, default=60, help="DDP's loss after so many steps is the target.")
@click.option("--batch", type=POSITIVE, default=2, help="Sequences per worker and step.")
@click.option("--lr", type=click.FloatRange(0, min_open=True), default=5e-5, help="Peak learning rate.")
@click.option("--seed", type=click.IntRange(0), default=0, help="Of the order of the data, and of dropout.")
@click.option("--held-out", type=POSITIVE, default=64, help="Sequences to evaluate on.")
@click.option("--eval-every", type=POSITIVE, default=5, help="Steps between evaluations; LocalSteps: --sync-every.")
@click.option("--sync-every", type=POSITIVE, default=10, help="Steps between the rounds of LocalSteps.")
@click.option("--powersgd-rank", type=POSITIVE, default=4)
@click.option("--only", multiple=True, type=click.Choice(list(SYSTEMS)), help="Run only these; may be repeated.")
@click.option("--out", type=click.Path(file_okay=False, path_type=Path), default="finetune-results")
@click.option("--report", is_flag=True, help="Run nothing; rebuild the table and the plot from the results in --out.")
def main(
    text: TextIO | None, eval_every: int, sync_every: int, powersgd_rank: int, only: tuple[str, ...], out: Path,
    report: bool, **shared: Any,
) -> None:  # fmt: skip
    if report:
        results = saved_results(out)
        save(results, out)
    else:
        intervals = {
            name: sync_every if name == "local" else eval_every for name in SYSTEMS if name in (only or SYSTEMS)
        }
        if any(shared["steps"] % interval for interval in intervals.values()):
            raise click.UsageError(
                f"--steps must be a multiple of --eval-every ({eval_every}) and --sync-every ({sync_every})"
            )
        results = compare(text, shared, intervals, {"sync_every": sync_every, "rank": powersgd_rank}, out)
    click.echo(f"{table(results)}\nPlot: {out / PLOT}")


def compare(
    file: TextIO | None, shared: dict[str, Any], intervals: dict[str, int], options: dict[str, int], out: Path
) -> Results:
    """Run the systems that `intervals` names, and save after each."""
    if os.geteuid() != 0 or not (shutil.which("ip") and shutil.which("tc")):
        raise click.ClickException("network namespaces need root, and the programs ip and tc: apt install iproute2")
    text = read_text(file)
    settings = Settings(text_sha256=hashlib.sha256(text.encode()).hexdigest(), **shared)
    results = results_to_extend(out, settings)
    for ending in (signal.SIGTERM, signal.SIGHUP):  # as Ctrl-C does, these end the workers and remove the network
        signal.signal(ending, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as folder:
        tokens = Path(folder) / "tokens.safetensors"
        prepare(text, settings, tokens)
        out.mkdir(parents=True, exist_ok=True)
        for name, interval in intervals.items():
            try:
                target = None if name == "ddp" else results.target
                results.runs[name] = measure(name, settings, options, tokens, interval, target)
            except (KVStoreError, BrokenPipeError) as error:
                raise click.ClickException(f"{name}: {error}") from error
            save(results, out)
    return results


if __name__ == "__main__":
    main()
