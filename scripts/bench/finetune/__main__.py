"""Fine-tune a language model over a wide-area link with each system, and compare held-out loss over wall time.

\b
    python scripts/bench/finetune                      # as root; all systems
    python scripts/bench/finetune --seed 0 --seed 1 --seed 2 --only global --only single --only local
    python scripts/bench/finetune --curves             # only the baselines' losses, which need no idle machine
    python scripts/bench/finetune --only hook          # one again; the others' saved results stay
    python scripts/bench/finetune --report             # only rebuild the table and the plot

The training is that of scripts/examples/finetune.py. scripts/bench/finetune/README.md describes the systems.
"""

from __future__ import annotations

import dataclasses
import fcntl
import hashlib
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO

import click
import msgspec

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))
from kvstore.compression.policy import AUTO, CompressionPolicy, warm_up
from kvstore.errors import KVStoreError
from scripts.bench.finetune.driver import Trial, finished
from scripts.bench.finetune.results import (
    ALONE,
    BASELINES,
    PLOT,
    RESULTS,
    SYSTEMS,
    Results,
    Settings,
    load,
    save,
    summary,
    table,
)
from scripts.bench.network import PROFILES, Link


def read_text(file: BinaryIO | None) -> str:
    from scripts.accuracy.language import bible
    from scripts.examples.finetune import decode

    return decode(file.read()) if file else bible()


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


@contextmanager
def updating(folder: Path, settings: Settings) -> Iterator[Results]:
    """Yield the saved results and save them again, under a lock: several commands may share a folder."""
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        results = results_to_extend(folder, settings)
        yield results
        save(results, folder)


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
ABOVE_ZERO = click.FloatRange(0, min_open=True)


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--model", default="EleutherAI/pythia-14m", help="A name on the Hugging Face Hub, or a folder.")
@click.option("--text", type=click.File("rb"), help="Default: Debian's bible-kjv.")
@click.option("--workers", type=click.IntRange(2), default=2)
@click.option("--link", "profile", type=click.Choice(list(PROFILES)), default="ocean", help="Each worker's link.")
@click.option("--rate", type=ABOVE_ZERO, help="Mbit/s each way, in place of the link's own rates.")
@click.option("--steps", type=POSITIVE, default=120, help="DDP's loss after so many steps is the target.")
@click.option("--batch", type=POSITIVE, default=16, help="Sequences of 64 tokens per worker and step.")
@click.option("--lr", type=ABOVE_ZERO, default=4e-4, help="Peak learning rate with the global batch.")
@click.option("--worker-lr", type=ABOVE_ZERO, default=3e-4, help="The same with a worker's: single and local.")
@click.option("--seed", "seeds", type=click.IntRange(0), multiple=True, default=[0], help="Of the data; repeatable.")
@click.option("--held-out", type=POSITIVE, default=64, help="Sequences to evaluate on.")
@click.option("--eval-every", type=POSITIVE, default=10, help="Steps between evaluations, if there are no rounds.")
@click.option("--sync-every", default="auto", help="Steps between the rounds of LocalSteps, or auto.")
@click.option("--powersgd-rank", type=POSITIVE, default=4)
@click.option("--timed-steps", type=POSITIVE, default=3, help="Time a baseline for at least so many steps.")
@click.option("--time-limit", type=click.FloatRange(0), default=120.0, help="Seconds after which it is extrapolated.")
@click.option("--curves", is_flag=True, help="Time nothing; only compute the baselines' missing loss curves.")
@click.option("--only", multiple=True, type=click.Choice(list(SYSTEMS)), help="Run only these; may be repeated.")
@click.option("--out", type=click.Path(file_okay=False, path_type=Path), default="finetune-results")
@click.option("--report", is_flag=True, help="Run nothing; rebuild the table and the plot from the results in --out.")
def main(
    text: BinaryIO | None, eval_every: int, sync_every: str, powersgd_rank: int,
    only: tuple[str, ...], seeds: tuple[int, ...], out: Path, report: bool, curves: bool, timed_steps: int,
    time_limit: float, **shared: Any,
) -> None:  # fmt: skip
    folders = {seed: out / f"seed{seed}" for seed in seeds}
    if (out / RESULTS).exists():  # the folder of one seed
        folders = {saved_results(out).settings.seed: out}
    if report:
        for folder in folders.values():
            save(saved_results(folder), folder)
    else:
        chosen = choose_systems(only, curves)
        intervals = {name: 1 if name == "local" else eval_every for name in chosen}
        for name, interval in intervals.items():
            if shared["steps"] % interval:
                raise click.UsageError(f"--steps must be a multiple of {interval}, the steps between {name}'s losses")
        options = {"sync_every": sync_every, "rank": powersgd_rank}
        timing = None if curves else (timed_steps, time_limit)
        content = read_text(text)
        for seed, folder in folders.items():
            compare(content, shared | {"seed": seed}, intervals, options, timing, folder)
    found = [saved_results(folder) for folder in folders.values()]
    for results, folder in zip(found, folders.values(), strict=True):
        click.echo(f"{table(results)}\nPlot: {folder / PLOT}\n" if results.runs else f"Loss curves: {folder / RESULTS}")
    if len(found) > 1 and not curves:
        click.echo(summary(found))


def choose_systems(only: tuple[str, ...], curves: bool) -> list[str]:
    possible = BASELINES if curves else SYSTEMS
    if others := set(only) - set(possible):
        raise click.UsageError(f"--curves is for {', '.join(BASELINES)}, not for {', '.join(sorted(others))}")
    return [name for name in SYSTEMS if name in (only or possible)]


def compare(
    text: str, shared: dict[str, Any], intervals: dict[str, int], options: dict[str, Any],
    timing: tuple[int, float] | None, out: Path,
) -> None:  # fmt: skip
    """Run the systems that `intervals` names, and save after each."""
    if os.geteuid() != 0 or not (shutil.which("ip") and shutil.which("tc")):
        raise click.ClickException("network namespaces need root, and the programs ip and tc: apt install iproute2")
    settings = Settings(text_sha256=hashlib.sha256(text.encode()).hexdigest(), **shared)
    results_to_extend(out, settings)
    for ending in (signal.SIGTERM, signal.SIGHUP):  # as Ctrl-C does, these end the workers and remove the network
        signal.signal(ending, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as folder:
        tokens = Path(folder) / "tokens.safetensors"
        prepare(text, settings, tokens)
        out.mkdir(parents=True, exist_ok=True)
        for name, interval in intervals.items():
            try:
                measure(Trial(name, settings, options, tokens), interval, timing, out)
            except (KVStoreError, BrokenPipeError) as error:
                raise click.ClickException(f"{name}: {error}") from error


def measure(trial: Trial, interval: int, timing: tuple[int, float] | None, out: Path) -> None:
    """Run one system and save it. `timing`: the limits of `Trial.time`; None computes only a baseline's curve."""
    name, settings, saved = trial.system, trial.settings, results_to_extend(out, trial.settings)
    if name in BASELINES:
        source = dataclasses.replace(trial, system="global") if name == "ddp" else trial  # they compute the same
        target = None if source.system == "global" else saved.target
        losses = saved.curves.get(source.system)
        matches = losses and losses.label == source.label and losses.curve[1].step == interval
        is_timed_in_full = name in ALONE and timing is not None  # it uses no link, so one run gives loss and time
        if is_timed_in_full or not (losses and matches and finished(losses.curve, settings.steps, target)):
            losses = source.train(Link(), interval, target)
            with updating(out, settings) as results:
                results.curves[source.system] = losses
        if timing is None:
            return
        run = losses if is_timed_in_full else trial.time(losses, *timing)
    else:
        run = trial.train(settings.link, interval, saved.target)
    with updating(out, settings) as results:
        results.runs[name] = run


if __name__ == "__main__":
    main()
