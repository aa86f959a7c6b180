#!/usr/bin/env python3
"""Round times of dist_sync over loopback TCP, beside those of other systems in the same run.

\b
    scripts/peers/setup_mxnet && scripts/peers/setup_mpi
    python scripts/bench/round.py table     # five loads, beside gloo, MPI and MXNet
    python scripts/bench/round.py ratios    # many small keys, beside one packed key
    python scripts/bench/round.py --load small1000 --calls all --only '2bit 2' --against ../older-checkout

Without a command, it measures one load in detail, beside MXNet if that is installed. `shared` is ours as a job on one
machine runs by itself: through shared memory. Also shown are the CPU time of all servers together in a round, and by
how much their memory has grown since before the first key.

Each repetition starts every job once, one after the other, so that a busy machine disturbs all alike. A round lasts
until its slowest worker has the result, and medians are over the rounds of all repetitions. All systems get the
allocator settings of `launch`. Results are checked exactly if they are uncompressed, or `2bit` with a fixed threshold.
"""

from __future__ import annotations

import itertools
import json
import math
import os
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path

import click
from rich.console import Console
from rich.table import Table

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))
from kvstore.server.measure.codecs import resnet50_shapes  # noqa: E402
from kvstore.server.process import MALLOC_ENVIRONMENT  # noqa: E402
from scripts.bench.round_worker import Case, Job, Shapes  # noqa: E402

MXNET = ROOT / ".venv-mxnet" / "bin" / "python"
MPI = ROOT / ".venv-mpi" / "bin" / "python"
WORKER = ROOT / "scripts" / "bench" / "round_worker.py"
JOB_TIMEOUT = 1800

LOADS: dict[str, Shapes] = {
    "resnet50": list(resnet50_shapes()),
    "one25m": [(25_000_000,)],
    "million": [(100_000,)] * 10,
    "lora": [(8, 576), (576, 8)] * 210,
    "small100": [(1000,)] * 100,
    "small1000": [(1000,)] * 1000,
    "small10000": [(1000,)] * 10_000,
    "mlp": [(16384,), (256,), (2560,), (10,)],
    "tiny": [(10,)],
}
"""The shape of each key."""
CALLS = ("lists", "pushes-first", "alternating", "async", "pull-async")
"""A round is a `push` and a `pull` of all keys, or a call for each key. `async` (with `pushpull_async`) and
`pull-async` alternate too, but wait only at the end, as MXNet does in every form."""

COLUMNS = {
    "tiny": ("10 values", 200),
    "mlp": ("an MLP's 4 keys", 150),
    "small1000": ("1,000 keys of 1,000", 7),
    "lora": ("LoRA's 420 keys", 7),
    "resnet50": ("ResNet-50's 161 keys", 4),
}
"""The loads of `table`, each with its heading and its timed rounds per job."""
CODEC_NAMES = {"raw": "uncompressed", "2bit": "`2bit` at 0.5", "2bit-default": "`2bit` by default", "auto": "`auto`"}
SPELLINGS = ("lists", "tuples", "dictionaries")

# --- running jobs -----------------------------------------------------------------------------------------------------


def missing(system: str) -> str | None:
    """Return how to install a system, or None if it is installed."""
    if system == "mxnet" and not MXNET.exists():
        return "run scripts/peers/setup_mxnet"
    if system == "mpi" and not MPI.exists():
        return "run scripts/peers/setup_mpi"
    if system == "gloo" and not find_spec("torch"):
        return "install PyTorch"
    return None


def commands(job: Job, description: Path) -> list[list[str]]:
    """Return the commands that together run a job: one launcher, or for gloo one command per rank."""
    worker = [str(WORKER), str(description)]
    workers = str(job.workers)
    servers = str(job.servers)
    if job.system == "gloo":
        return [["env", f"RANK={rank}", sys.executable, *worker] for rank in range(job.workers)]
    if job.system == "mxnet":
        return [[str(ROOT / "scripts/peers/launch_mxnet"), workers, servers, str(MXNET), *worker]]
    if job.system == "mpi":
        launch = [str(MPI.with_name("mpiexec")), "-n", workers, "--host", f"localhost:{workers}", "--bind-to", "none"]
        launch += ["--allow-run-as-root"]  # as in a container
        # Within one machine, Open MPI would use shared memory, both for messages and for collectives.
        launch += ["--mca", "pml", "ob1", "--mca", "btl", "tcp,self", "--mca", "btl_tcp_if_include", "lo"]
        launch += ["--mca", "coll", "^sm,han"]
        return [[*launch, str(MPI), *worker]]

    # The other systems' connections are neither authenticated nor encrypted, so nor are ours here.
    launch = [sys.executable, "-m", "kvstore.server", "launch", "-n", workers, "-s", servers, "--dashboard", "off"]
    launch += ["--insecure", "--transport", "auto" if job.system == "shared" else "tcp"]
    return [[*launch, "--", sys.executable, *worker]]


def run_together(name: str, all_commands: list[list[str]], checkout: Path) -> None:
    """Run commands side by side on the gradkv in `checkout`. Exit with their output if one fails."""
    environment = os.environ | MALLOC_ENVIRONMENT
    environment |= {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "PYTHONPATH": str(checkout)}
    deadline = time.monotonic() + JOB_TIMEOUT
    with tempfile.TemporaryFile("w+") as log:
        processes = [
            subprocess.Popen(
                command,
                cwd=checkout,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
            for command in all_commands
        ]
        try:
            for process in processes:
                if code := process.wait(deadline - time.monotonic()):
                    log.seek(0)
                    raise SystemExit(f"{name} ended with {code}:\n{log.read()[-4000:]}")
        finally:
            for process in processes:
                if process.poll() is None:
                    os.killpg(process.pid, signal.SIGTERM)
                    process.wait(60)


@dataclass
class Measurements:
    """What all repetitions of a job have measured."""

    rounds_ms: dict[Case, list[float]] = field(default_factory=lambda: defaultdict(list))
    server_ms: list[float] = field(default_factory=list)
    """For each repetition, the CPU time of all servers in an average round."""
    growth_mb: float = 0.0

    def median(self, case: Case) -> float:
        return statistics.median(self.rounds_ms[case])


def run_job(job: Job, against: Path | None, into: Measurements) -> None:
    """Run a job once, and add what it measured to `into`. Exit if a result is wrong."""
    name = f"{job.system} {job.codec}"
    checkout = against if against and job.system == "other" else ROOT
    with tempfile.TemporaryDirectory() as folder:
        description = Path(folder, "job.json")
        description.write_text(json.dumps([job, {case.load: LOADS[case.load] for case in job.cases}]))
        run_together(name, commands(job, description), checkout)
        reports = [json.loads(Path(folder, f"{rank}.json").read_text()) for rank in range(job.workers)]

    for rank, report in enumerate(reports):
        if report["wrong"]:
            raise SystemExit(f"{name} gave rank {rank} a wrong result in {', '.join(report['wrong'])}")
        if report["package"] and Path(report["package"]).parents[1] != checkout:
            raise SystemExit(f"{checkout} is not a checkout of gradkv: the workers imported {report['package']}")

    for index, case in enumerate(job.cases):
        into.rounds_ms[case] += map(max, zip(*(report["rounds_ms"][index] for report in reports), strict=True))
    into.server_ms.append(statistics.median(report["server_ms"] for report in reports))
    into.growth_mb = reports[0]["growth"] / 1e6


def measure(jobs: Sequence[Job], repeat: int, against: Path | None) -> dict[Job, Measurements]:
    """Run the jobs in turn, `repeat` times. Progress goes to standard error."""
    found = {job: Measurements() for job in jobs}
    for repetition in range(1, repeat + 1):
        for job, measurements in found.items():
            start = time.monotonic()
            run_job(job, against, measurements)
            seconds = time.monotonic() - start
            click.echo(f"{repetition}/{repeat} {job.system} {job.codec}: the job took {seconds:.0f} s", err=True)
    return found


# --- the commands -----------------------------------------------------------------------------------------------------


def print_markdown(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    print(f"| {' | '.join(headings)} |")
    print("|---|" + "--:|" * (len(headings) - 1))
    for row in rows:
        print(f"| {' | '.join(row)} |")


def milliseconds(value: float) -> str:
    """Format a time with three digits, or as a whole number if it has more."""
    decimals = 2 if value < 10 else 1 if value < 100 else 0
    return f"{value:,.{decimals}f}"


against_option = click.option(
    "--against",
    type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    help="Another checkout of gradkv, which is measured too, as `other`.",
)
only_option = click.option("--only", default="", help="Measure only the rows that match this regular expression.")


@click.group(help=__doc__, invoke_without_command=True, context_settings={"show_default": True})
@click.option("--load", type=click.Choice(list(LOADS)), default="resnet50")
@click.option("--size", "sizes", type=int, multiple=True, default=(1, 2), help="Workers; repeatable.")
@click.option("--servers", type=click.IntRange(1), help="By default as many as workers.")
@click.option("--calls", type=click.Choice([*CALLS, "all"]), default="lists")
@against_option
@only_option
@click.option("--rounds", type=click.IntRange(1), default=10, help="Timed rounds per job.")
@click.option("--warm", default=3, help="Untimed rounds before them.")
@click.option("--repeat", type=click.IntRange(1), default=5, help="How often each job is started.")
@click.option("--momentum", default=0.0, help="Above 0: sgd with it runs on our servers.")
@click.pass_context
def main(
    context: click.Context,
    load: str,
    sizes: tuple[int, ...],
    servers: int | None,
    calls: str,
    against: Path | None,
    only: str,
    rounds: int,
    warm: int,
    repeat: int,
    momentum: float,
) -> None:
    if context.invoked_subcommand:
        if any(context.get_parameter_source(name) != click.core.ParameterSource.DEFAULT for name in context.params):
            raise click.UsageError(f"put the options after `{context.invoked_subcommand}`")
        return

    systems = [*([] if missing("mxnet") else ["mxnet"]), *(["other"] if against else []), "ours", "shared"]
    forms = CALLS if calls == "all" else [calls]
    jobs = {}
    for size, form, codec, system in itertools.product(sizes, forms, ("raw", "2bit"), systems):
        name = f"{system} {codec} {size}+{servers or size} {form}"
        if re.search(only, name):
            # MXNet has no separate asynchronous calls, since all of its calls are asynchronous.
            case = Case(load, "alternating" if system == "mxnet" and "async" in form else form, rounds)
            jobs[name] = Job(system, codec, (case,), warm, workers=size, servers=servers or size, momentum=momentum)
    found = measure(list(jobs.values()), repeat, against)
    print_details(load, {name: found[job] for name, job in jobs.items()})


def print_details(load: str, rows: Mapping[str, Measurements]) -> None:
    """Print the measurements of jobs with one case, and our times as fractions of MXNet's and the other checkout's."""
    columns = "system", "median ms", "min ms", "max ms", "GB/s", "server CPU ms", "growth MB"
    details = Table(*columns, title=f"one round of {load}, push + pull")
    dense = 2 * 4 * sum(map(math.prod, LOADS[load]))  # float32 bytes that one worker pushes and pulls, before any codec
    medians = {}
    for name, found in rows.items():
        (times,) = found.rounds_ms.values()
        medians[name] = statistics.median(times)
        spread = (f"{value:.1f}" for value in (medians[name], min(times), max(times)))
        costs = f"{statistics.median(found.server_ms):.1f}", f"{found.growth_mb:.0f}"
        details.add_row(name, *spread, f"{dense / medians[name] / 1e6:.2f}", *costs)
    Console().print(details)

    for name, system in itertools.product(medians, ("mxnet", "other")):
        if name.startswith("ours") and (theirs := name.replace("ours", system)) in medians:
            print(f"{name} / {system}: {medians[name] / medians[theirs]:.2f}")


TABLE_ROWS = {
    "gloo's all-reduce": ("gloo", "raw", "all-reduce"),
    "Open MPI's all-reduce": ("mpi", "raw", "all-reduce"),
    "MXNet 1.9.1, uncompressed": ("mxnet", "raw", "lists"),
    "MXNet 1.9.1, uncompressed, with `pushpull`": ("mxnet", "raw", "pushpull-lists"),
    "MXNet 1.9.1, `2bit` at 0.5": ("mxnet", "2bit", "lists"),
    "gradkv, uncompressed": ("ours", "raw", "pushpull-lists"),
    "gradkv, `2bit` at 0.5": ("ours", "2bit", "pushpull-lists"),
    "gradkv, `auto`": ("ours", "auto", "pushpull-lists"),
    "gradkv, uncompressed, packed into one key by the caller": ("ours", "raw", "packed"),
}
"""The system, codec and calls of each row. Rows with the same system and codec share a job."""


@main.command()
@against_option
@only_option
@click.option("--load", "loads", type=click.Choice(list(COLUMNS)), multiple=True, help="Repeatable; by default all.")
@click.option("--rounds", type=click.IntRange(1), help="Timed rounds per job; by default 4 to 200, by the load.")
@click.option("--warm", default=2, help="Untimed rounds before them.")
@click.option("--repeat", type=click.IntRange(1), default=2, help="How often each job is started.")
def table(against: Path | None, only: str, loads: Sequence[str], rounds: int | None, warm: int, repeat: int) -> None:
    """Print median milliseconds per round of two workers, beside gloo, MPI and MXNet.

    gradkv calls `pushpull` with lists, and MXNet `push` and `pull` unless its row says otherwise. Both have two
    servers. An all-reduce includes copying the arrays into one buffer and back, as in DistributedDataParallel.
    """
    loads = loads or list(COLUMNS)
    rows = {}
    for name, (system, codec, calls) in TABLE_ROWS.items():
        if re.search(only, name):
            cases = tuple(Case(load, calls, rounds or COLUMNS[load][1]) for load in loads)
            rows[name] = Job(system, codec, cases, warm)
            if against and system == "ours":
                rows[name.replace("gradkv", against.name)] = Job("other", codec, cases, warm)

    # Starting a job takes longer than most cases, so the rows of one system and codec are merged into one job.
    jobs: dict[tuple[str, str], Job] = {}
    for row in rows.values():
        if not missing(row.system):
            earlier = jobs[row.system, row.codec].cases if (row.system, row.codec) in jobs else ()
            jobs[row.system, row.codec] = row._replace(cases=earlier + row.cases)
    found = measure(list(jobs.values()), repeat, against)

    def cell(row: Job, case: Case) -> str:
        if missing(row.system):
            return "missing"
        median = found[jobs[row.system, row.codec]].median(case)
        if row.system == "ours" and against:
            return f"{milliseconds(median)} ({median / found[jobs['other', row.codec]].median(case):.2f}x)"
        return milliseconds(median)

    headings = ["ms per round", *(COLUMNS[load][0] for load in loads)]
    print_markdown(headings, ([name, *(cell(row, case) for case in row.cases)] for name, row in rows.items()))
    for system in dict.fromkeys(row.system for row in rows.values()):
        if remedy := missing(system):
            click.echo(f"{system} is missing: {remedy}", err=True)


@main.command()
@against_option
@click.option(
    "--codec",
    "codecs",
    type=click.Choice(list(CODEC_NAMES)),
    multiple=True,
    default=("raw", "2bit", "2bit-default"),
    help="Repeatable. `2bit` has the threshold 0.5.",
)
@click.option("--blocks", type=click.IntRange(1), default=3, help="How often each case has its turn.")
@click.option("--rounds", type=click.IntRange(1), default=3, help="Timed rounds in each turn.")
@click.option("--warm", default=2, help="Untimed rounds of each case, before the first turn.")
def ratios(against: Path | None, codecs: Sequence[str], blocks: int, rounds: int, warm: int) -> None:
    """Print the time of `pushpull` with many small keys, as a multiple of the time with one packed key.

    The packed key includes the caller's checks and copies. A second table compares 10,000 keys with 1,000, as lists of
    NumPy arrays. Each codec has one job of two workers and two servers, in which all cases take turns.
    """
    libraries = {"numpy": "NumPy", "torch": "PyTorch"}
    if not find_spec("torch"):
        click.echo("PyTorch is missing, so its rows are left out", err=True)
        del libraries["torch"]

    groups = list(itertools.product(("small1000", "lora"), libraries))
    forms = ["packed", *(f"pushpull-{spelling}" for spelling in SPELLINGS)]
    thousand = Case("small1000", "pushpull-lists", rounds)
    ten_thousand = thousand._replace(load="small10000")
    cases = (ten_thousand, *(Case(load, form, rounds, library) for load, library in groups for form in forms))
    systems = {"ours": "", **({"other": f"{against.name}, "} if against else {})}
    jobs = [Job(system, codec, cases, warm, blocks) for codec in codecs for system in systems]

    spelling_rows = []
    scaling_rows = []
    for job, found in measure(jobs, 1, against).items():
        name = systems[job.system] + CODEC_NAMES[job.codec]
        for load, library in groups:
            medians = [found.median(Case(load, form, rounds, library)) for form in forms]
            spelling_rows.append([f"{name}, {COLUMNS[load][0]}, {libraries[library]}", *beside_first(medians)])
        scaling_rows.append([name, *beside_first([found.median(thousand), found.median(ten_thousand)])])

    print_markdown(["ms per round", "packed key", *SPELLINGS], spelling_rows)
    print()
    print_markdown(["ms per round", "1,000 keys", "10,000 keys"], scaling_rows)


def beside_first(times: Sequence[float]) -> list[str]:
    """Format times, and give all but the first also as multiples of the first."""
    first, *others = times
    return [milliseconds(first), *(f"{milliseconds(other)} ({other / first:.2f}x)" for other in others)]


if __name__ == "__main__":
    main()
