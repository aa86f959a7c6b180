"""Commands of `kvstore-server` that look at a running job, or give figures to choose by; and options that all share."""

from __future__ import annotations

import logging
import os
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import click

from kvstore.compat.demo import demo
from kvstore.config import ENVIRONMENT, FORMAT, Config, checked_level, read_config
from kvstore.errors import ConfigError, KVStoreError
from kvstore.gossip.settings import read_gossip_settings

F = TypeVar("F", bound=Callable[..., Any])


def together(*options: Callable[[F], F]) -> Callable[[F], F]:
    """Return a decorator that adds all options."""

    def add(command: F) -> F:
        for option in reversed(options):
            command = option(command)
        return command

    return add


ROOT = together(
    click.option("--root-uri", metavar="HOST", help="Where the scheduler is [DMLC_PS_ROOT_URI]."),
    click.option("--root-port", metavar="PORT", help="Its port [DMLC_PS_ROOT_PORT]."),
)
IMPORTS = click.option(
    "--import", "imports", metavar="MODULE", multiple=True,
    help="Python module that registers optimizers or codecs; may be given several times.",
)  # fmt: skip
_WAIT = click.option(
    "--timeout", type=click.FloatRange(0, min_open=True), default=5.0, show_default=True, help="Seconds to wait."
)


def set_up_log(config: Config) -> None:
    """Write log messages to standard error, from the level of the settings on."""
    logging.basicConfig(level=checked_level(config.log), stream=sys.stderr, format=FORMAT)


def _client_config(root: dict[str, Any]) -> Config:
    # A tool outside the job: of the environment it needs only where the scheduler is, and how to connect.
    names = ("root_uri", "root_port", "transport", "insecure", "secret", "log")
    environment = {ENVIRONMENT[name]: os.environ.get(ENVIRONMENT[name], "") for name in names}
    if not all(root[name] or environment[ENVIRONMENT[name]] for name in ("root_uri", "root_port")):
        raise ConfigError(
            "which job? Say where its scheduler is, by --root-uri and --root-port or by DMLC_PS_ROOT_URI and "
            'DMLC_PS_ROOT_PORT.\n`kvstore-server launch` prints it: "scheduler at 127.0.0.1:PORT".\n'
            "Where workers join from other machines: kvstore-server join TOKEN -- kvstore-server status"
        )
    config = read_config(environment, required=("root_uri", "root_port"), num_workers=1, num_servers=1, **root)
    set_up_log(config)
    return config


@click.command()
@ROOT
@_WAIT
@click.option("--keys", is_flag=True, help="List every key too.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object, for programs.")
@click.option("--watch", is_flag=True, help="Follow the job until it ends: its speed, and how each worker does.")
def status(timeout: float, keys: bool, as_json: bool, watch: bool, **root: Any) -> int:
    """Show who is in a running job and what its servers hold."""
    from kvstore.server.status.ask import ask_job
    from kvstore.server.status.report import print_status, status_json

    if watch:
        from kvstore.server.observe.terminal import watch as follow

        if keys or as_json:
            raise ConfigError("--watch shows neither --keys nor --json: leave them out")
        return follow(_client_config(root), timeout)
    job = ask_job(_client_config(root), timeout, keys=keys)
    if as_json:
        click.echo(status_json(job))
    else:
        print_status(job, keys=keys)
    return any(isinstance(answer, KVStoreError) for answer in job.servers.values())


@click.command()
@ROOT
@_WAIT
def check(timeout: float, **root: Any) -> int:
    """Find out why a job does not come together.

    Tries to reach every process of it.
    """
    from kvstore.server.status.ask import check_job
    from kvstore.server.status.report import print_findings

    findings = check_job(_client_config(root), timeout)
    print_findings(findings)
    return not all(finding.ok for finding in findings)


@click.command()
@IMPORTS
def codecs(imports: tuple[str, ...]) -> int:
    """List the codecs with their parameters."""
    from kvstore.server.shard.node import import_modules
    from kvstore.server.status.report import print_codecs

    import_modules(imports)
    print_codecs()
    return 0


@click.command("bench-codec")
@click.option(
    "--array", type=click.Path(dir_okay=False, path_type=Path), help="Gradient to measure with, an .npy file."
)
@click.option("--model", type=click.Choice(["resnet50"]), help="Stand-ins with a model's shapes [default: resnet50].")
@click.option("--bandwidth", default="1gbit", show_default=True, help="Of a worker's connection, such as 100mbit, 1GB.")
@click.option("--codec", "chosen", metavar="TYPE[,NAME=VALUE...]", multiple=True, help="Only these; repeatable.")
@click.option("--repeats", type=click.IntRange(1), default=3, show_default=True, help="The fastest run counts.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object, for programs.")
@IMPORTS
def bench_codec(array: Path | None, bandwidth: str, chosen: tuple[str, ...], **options: Any) -> int:
    """Measure codecs on an array, and predict a round's time."""
    from kvstore.server.measure import codecs as bench
    from kvstore.server.measure.codecs import bench_json, print_bench
    from kvstore.server.shard.node import import_modules

    import_modules(options["imports"])
    if array is not None and options["model"] is not None:
        raise ConfigError("give --array or --model, not both")
    speed = bench.parse_bandwidth(bandwidth)
    params = [bench.parse_codec("none"), *(bench.parse_codec(text) for text in chosen)] if chosen else None
    arrays = bench.read_array(array) if array is not None else bench.resnet50()
    figures = bench.measure_all(
        arrays, params or bench.default_codecs(), options["repeats"], lambda text: click.echo(text, err=True)
    )
    if options["as_json"]:
        click.echo(bench_json(figures, speed))
        return 0
    print_bench(figures, speed, bandwidth)
    least, middle, most = bench.thresholds(arrays)
    click.echo(f"2bit chooses thresholds of {least:.2g} to {most:.2g} here; one for all would be about {middle:.2g}.")
    return 0


def _in_units(**units: float) -> Callable[[str], float]:
    """Return a parser for a number with one of these units. The first unit is the default."""

    def amount(text: str) -> float:
        found = re.fullmatch(rf"(\d+\.?\d*|\.\d+) ?({'|'.join(units)})?", text.lower())
        if found is None:
            raise click.BadParameter(f"{text!r} is no number with one of the units {', '.join(units)}")
        return float(found[1]) * units[found[2] or next(iter(units))]

    return amount


@click.command(context_settings={"show_default": True})
@click.option("--bandwidth", default="100mbit", help="Of a worker's link, such as 100mbit, 1gbit.")
@click.option("--latency", type=_in_units(ms=1e-3, s=1), default="1ms", help="Between two workers, as ping shows it.")
@click.option("--workers", type=click.IntRange(2), default=4, help="How many machines train.")
@click.option("--params", type=_in_units(m=1e6, k=1e3, b=1e9), default="25m", help="Millions, or 300k, 125m, 7b.")
@click.option(
    "--step-time", type=click.FloatRange(min=0, min_open=True), default=0.5,
    help="Seconds that a worker computes in one training step.",
)  # fmt: skip
@click.option(
    "--codec", "chosen", metavar="TYPE[,NAME=VALUE...]", multiple=True, default=["auto"],
    help="Measure and compare this one; repeatable. Others pull raw unless given ,pull=auto.",
)  # fmt: skip
def plan(bandwidth: str, latency: float, workers: int, params: float, step_time: float, chosen: tuple[str, ...]) -> int:
    """Predict which way of training suits a link.

    Shows the seconds of a step, how much of the time the machines compute, and the bytes of a day.
    """
    from kvstore.server.measure import plan as planning
    from kvstore.server.measure.codecs import parse_bandwidth

    if not 0 < params < 1e13:
        raise ConfigError(f"--params means {params:g} parameters: give their millions, or a size such as 300k or 7b")
    job = planning.Job(workers, params, step_time, parse_bandwidth(bandwidth), latency)
    planning.print_plan(job, planning.ways(job, {text: planning.measure_codec(text, workers) for text in chosen}))
    return 0


@click.command("simulate-gossip")
@click.option("-n", "--workers", type=click.IntRange(2, 4096), help="How many  [default: 32, or as FILE says]")
@click.option(
    "--matrix", default="uniform", show_default=True, metavar="uniform|cities|FILE",
    help="Speeds between workers: drawn, or read from lines of numbers in MB/s with commas.",
)  # fmt: skip
@click.option("--compare", is_flag=True, help="Beside it: pairs at random, and a ring that sends whole models.")
@click.option("--b-thres", metavar="MB/S|auto", default="auto", show_default=True, help="Faster links are preferred.")
@click.option("--t-thres", type=int, default=20, show_default=True, help="Rounds that a meeting is recent.")
@click.option(
    "--variant", type=click.Choice(["bridge", "paper"]), default="bridge",
    show_default=True, help="Of rounds that bring workers together which have not met for long.",
)  # fmt: skip
@click.option("-c", type=int, default=100, show_default=True, help="One element in C is exchanged per round.")
@click.option("--elements", type=click.IntRange(1), default=1_663_370, show_default=True, help="Of the model, float32.")
@click.option("--rounds", type=click.IntRange(1), default=3000, show_default=True, help="How many.")
@click.option("--seed", type=int, default=0, show_default=True, help="Of speeds, pairs and elements.")
@click.option("-o", "--output", type=click.Path(dir_okay=False, path_type=Path), help="Draw the result as a PNG.")
def simulate_gossip(
    workers: int | None, matrix: str, compare: bool, elements: int, rounds: int, output: Path | None, **settings: object
) -> int:
    """Show how fast gossip brings models together on a network.

    Pairs workers as a job's coordinator does and averages random models, without training. Prints rho (second
    eigenvalue of the mean mixing: the lower, the fewer rounds), speeds of the links used, and the time until models are
    ten times nearer to each other.
    """
    from kvstore.server.measure.gossip import Scheme, cities, plot, print_traces, read_speeds, simulate, uniform

    gossip = read_gossip_settings({}, **settings)
    if output is not None and not output.parent.is_dir():
        raise ConfigError(f"--output is {str(output)!r}, but there is no folder {str(output.parent)!r}: make it first")
    drawn = {"uniform": uniform, "cities": cities}
    if matrix in drawn:
        speeds = drawn[matrix](workers or 32, gossip.seed)
    else:
        speeds = read_speeds(Path(matrix))
        if workers not in (None, len(speeds)):
            raise ConfigError(f"{matrix} holds the speeds of {len(speeds)} workers, not {workers}: leave -n out")
    traces = [
        simulate(scheme, speeds, gossip, rounds, elements) for scheme in Scheme if compare or scheme is Scheme.ADAPTIVE
    ]
    title = f"{len(speeds)} workers, speeds {Path(matrix).name}, 1 element in {gossip.c}, seed {gossip.seed}"
    print_traces(traces, title)
    if output is not None:
        plot(traces, title, output)
    return 0


COMMANDS = (status, check, codecs, bench_codec, plan, simulate_gossip, demo)
