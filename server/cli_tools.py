"""The `gradkv` subcommands that inspect a job, export its model or measure something, and shared options."""

from __future__ import annotations

import logging
import math
import os
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from kvstore.config import ENVIRONMENT, Config, checked_level, read_config
from kvstore.errors import ConfigError, KVStoreError
from kvstore.gossip.settings import read_gossip_settings
from kvstore.server.imports import import_modules
from kvstore.server.tables import remark
from kvstore.terminal import FORMAT, always_show_messages
from kvstore.timings import PASS_FLOOR_SECONDS
from kvstore.units import ELEMENTS, MILLISECONDS, SECONDS, Unit, read_count, read_number


def together[F: Callable[..., Any]](*options: Callable[[F], F]) -> Callable[[F], F]:
    """Combine several click option decorators into one, which adds the options in the given order."""

    def add(command: F) -> F:
        """Apply all options to `command`, last first as stacked decorators do, and return the decorated command."""
        for option in reversed(options):
            command = option(command)
        return command

    return add


class Amount(click.ParamType):  # type: ignore[type-arg,unused-ignore]  # generic in newer releases of click
    """A click parameter type for a non-negative quantity: a bare number in `unit`, or text such as "500ms".

    Args:
        unit: The unit of the result, and of a bare number.
        name: The kind of quantity, as shown in help and error messages.
        positive: Whether zero is rejected.
        limits: The minimum and the maximum, for a value that is used in calculations. A timeout in seconds has no
            limits, and may be `inf`.
    """

    def __init__(
        self, unit: Unit, name: str, *, positive: bool = False, limits: tuple[float, float] | None = None
    ) -> None:
        self.name = name
        self._unit = unit
        self._positive = positive
        self._limits = limits

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Parse `value` into a float in this type's unit. Fail with a usage error if it is invalid or out of range.

        The text "inf" gives infinity for a duration in seconds that has no limits.
        """
        if self._unit is SECONDS and self._limits is None and str(value).lower() in ("inf", "infinity"):
            return math.inf

        try:
            amount = float(self._unit.read(str(value)))
        except ValueError as error:
            self.fail(f"{value!r}, allowed: {error}", param, ctx)

        if amount < 0 or (self._positive and not amount):
            self.fail(f"{value!r}, allowed: a {self.name} {'>' if self._positive else '>='} 0", param, ctx)
        minimum, maximum = self._limits or (0, math.inf)
        if not minimum <= amount <= maximum:
            self.fail(f"{value!r}, allowed: {minimum:g} to {maximum:g} {self._unit.name}", param, ctx)
        return amount


ROOT = together(
    click.option(
        "--root-uri", metavar="HOST", help="Host name or IP address of the job's scheduler [DMLC_PS_ROOT_URI]."
    ),
    click.option("--root-port", metavar="PORT", help="TCP port of the job's scheduler [DMLC_PS_ROOT_PORT]."),
)
IMPORTS = click.option(
    "--import",
    "imports",
    metavar="MODULE",
    multiple=True,
    help="Import a Python module or .py file that registers your own optimizers or codecs; repeatable.",
)
_MAX_TIMEOUT_SECONDS = 1e6
"""The maximum `--timeout` in seconds. A socket's timeout must fit into 31 bits of milliseconds."""
_WAIT = click.option(
    "--timeout",
    type=Amount(SECONDS, "duration", positive=True),
    default="5s",
    show_default=True,
    callback=lambda context, option, seconds: min(seconds, _MAX_TIMEOUT_SECONDS),
    help="Time to wait for the job's processes to answer, such as 500ms or 1min.",
)
_BANDWIDTH = "Bandwidth of each worker's link, with a unit, such as 100Mbit/s, 1gbit or 10MB/s."


def set_up_log(config: Config) -> None:
    """Send log messages of level `config.log` and above to stderr.

    With local steps, the `kvstore` logger also stops propagating, so that another library's logging configuration
    cannot hide or reformat its messages.
    """
    logging.basicConfig(level=checked_level(config.log), stream=sys.stderr, format=FORMAT)
    if config.local_steps:
        always_show_messages(checked_level(config.log))


def _client_config(root: dict[str, Any]) -> Config:
    """Return the `Config` with which a tool such as `gradkv status` connects to a job, and set up logging.

    `root` holds the options `root_uri` and `root_port`, which override the environment. Raises `ConfigError` if neither
    gives the scheduler's address.
    """
    # The tool is not a member of the job, so it reads only the scheduler's address and the connection settings.
    names = ("root_uri", "root_port", "gateway", "proxy", "transport", "insecure", "secret", "log")
    environment = {ENVIRONMENT[name]: os.environ.get(ENVIRONMENT[name], "") for name in names}
    if not all(root[name] or environment[ENVIRONMENT[name]] for name in ("root_uri", "root_port")):
        tool = click.get_current_context().info_name
        raise ConfigError(
            "the scheduler's address is missing. If `gradkv launch` has printed a token, run:\n"
            f"  gradkv join TOKEN -- gradkv {tool}\n"
            "Otherwise give --root-uri and --root-port, or set DMLC_PS_ROOT_URI and DMLC_PS_ROOT_PORT: `gradkv launch` "
            'prints "scheduler at 127.0.0.1:PORT". If the job has a KVSTORE_SECRET, set that too.'
        )

    config = read_config(environment, required=("root_uri", "root_port"), num_workers=1, num_servers=1, **root)
    set_up_log(config)
    return config


@click.command()
@ROOT
@_WAIT
@click.option("--keys", is_flag=True, help="Also list every key (named array) that the servers hold.")
@click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
@click.option(
    "--watch", is_flag=True, help="Keep showing the throughput and each worker's activity until the job ends."
)
def status(timeout: float, keys: bool, as_json: bool, watch: bool, **root: Any) -> int:
    """Show a running job's processes, keys and traffic.

    Give the scheduler's address, or the token that `gradkv launch` printed:

    \b
    gradkv status --root-uri 127.0.0.1 --root-port 9091
    gradkv join TOKEN -- gradkv status
    """
    from kvstore.server.status.ask import ask_job
    from kvstore.server.status.report import print_status, status_json

    if watch:
        from kvstore.server.observe.terminal import watch as follow

        if keys or as_json:
            raise ConfigError("--watch cannot be combined with --keys or --json")
        return follow(_client_config(root), timeout)

    job = ask_job(_client_config(root), timeout, keys=keys)
    if as_json:
        click.echo(status_json(job))
    else:
        print_status(job, keys=keys)

    # The exit code is 1 if a server did not answer, or answered with an error.
    return any(isinstance(answer, KVStoreError) for answer in job.servers.values())


@click.command()
@ROOT
@_WAIT
def check(timeout: float, **root: Any) -> int:
    """Diagnose why a job does not start.

    Tries to connect to each of the job's processes, and names the cause of any failure. Give the scheduler's address,
    or the token that `gradkv launch` printed:

    \b
    gradkv check --root-uri 127.0.0.1 --root-port 9091
    gradkv join TOKEN -- gradkv check
    """
    from kvstore.server.status.ask import check_job
    from kvstore.server.status.report import print_findings

    findings = check_job(_client_config(root), timeout)
    print_findings(findings)
    return not all(finding.ok for finding in findings)


@click.command()
@click.option(
    "--timeout",
    type=Amount(SECONDS, "duration", positive=True),
    default="5min",
    show_default=True,
    help="Time after which a test job counts as failed, such as 90s or 10min.",
)
def doctor(timeout: float) -> int:
    """Test that gradkv works on this machine and its GPU.

    Two workers train a tiny LoRA adapter with local steps. If there is a GPU, they share it and train twice: once
    computing their synchronization on the GPU, and once on the CPU. The doctor compares the two adapters, and times the
    codec auto on the GPU for `gradkv plan`. This takes about a minute, downloads nothing, and needs PyTorch,
    transformers, accelerate and PEFT.

    If CuPy is installed, the doctor also checks that CuPy and NumPy arrays give the same results, and times the 2-bit
    kernel. This check needs none of the packages above.

    Exits with 0 if the test passed, with 1 if it failed, and with 3 if a package is missing or a GPU was not used.
    """
    from kvstore.server.doctor import diagnose

    verdict, report = diagnose(timeout, lambda text: click.echo(text, err=True))
    click.echo(report)
    return verdict.value


@click.command()
@click.argument("checkpoint_dir", type=click.Path(file_okay=False, path_type=Path))
@click.argument("output_dir", type=click.Path(file_okay=False, path_type=Path))
@click.option("--strict", is_flag=True, help="Also exit with code 1 if the model lacks its tokenizer or processor.")
@click.option(
    "--last-checkpoint", is_flag=True, help="Write the weights of the last checkpoint, as for an unfinished job."
)
def export(checkpoint_dir: Path, output_dir: Path, strict: bool, last_checkpoint: bool) -> int:
    """Get a finished job's model from its checkpoints.

    CHECKPOINT_DIR is the --checkpoint-dir of a job with local steps. The model files that the job saved at its end are
    written to OUTPUT_DIR. Exits with 0 only if they are the verified final model. It does not need PyTorch.

    \b
    gradkv export saved adapter
    """
    from kvstore.server.export import export as run

    click.echo(run(checkpoint_dir, output_dir, strict, last_checkpoint))
    return 0


@click.command()
@IMPORTS
def codecs(imports: tuple[str, ...]) -> int:
    """List the compression codecs and their parameters."""
    from kvstore.server.status.report import print_codecs

    import_modules(imports)
    print_codecs()
    return 0


@click.command("bench-codec")
@click.option(
    "--array",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Measure on the gradient in this NumPy .npy file, instead of --model.",
)
@click.option(
    "--model",
    type=click.Choice(["resnet50"], case_sensitive=False),
    help="Measure on random gradients with the shapes of this model's parameters.  [default: resnet50]",
)
@click.option("--bandwidth", default="1gbit", show_default=True, metavar="RATE", help=_BANDWIDTH)
@click.option(
    "--codec",
    "chosen",
    metavar="TYPE[,NAME=VALUE...]",
    multiple=True,
    help="Codec to measure, such as qsgd,bits=4; repeatable. `gradkv codecs` lists them.  [default: all]",
)
@click.option(
    "--workers",
    type=click.IntRange(1, 1_000_000),
    default=2,
    show_default=True,
    metavar="N",
    help="Number of workers in the predicted job. Losslessly compressed pulls grow with this number.",
)
@click.option(
    "--repeats",
    type=click.IntRange(1),
    metavar="N",
    default=3,
    show_default=True,
    help="Time each codec N times, and report the fastest run.",
)
@click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
@IMPORTS
def bench_codec(array: Path | None, bandwidth: str, chosen: tuple[str, ...], workers: int, **options: Any) -> int:
    """Benchmark the compression codecs on this CPU.

    Measures each codec's size, error and speed, and predicts the time of a round, in which all workers push a gradient
    and pull the sum. The prediction assumes one server per worker, on other machines. Pulls are lossy if the codec's
    setting asks for it, as auto does. Otherwise they use the cheapest lossless encoding.
    """
    from kvstore.server.measure import codecs as bench
    from kvstore.server.measure.codecs import bench_json, print_bench

    import_modules(options["imports"])
    if array is not None and options["model"] is not None:
        raise ConfigError("give --array or --model, not both")

    speed = bench.parse_bandwidth(bandwidth)

    # The uncompressed baseline is measured along with any chosen codecs.
    params = [bench.parse_codec("none"), *(bench.parse_codec(text) for text in chosen)] if chosen else None
    arrays = bench.read_array(array) if array is not None else bench.resnet50()
    measurements = bench.measure_all(
        arrays, params or bench.default_codecs(), options["repeats"], lambda text: click.echo(text, err=True)
    )

    if options["as_json"]:
        click.echo(bench_json(measurements, speed, workers))
        return 0

    print_bench(measurements, speed, bandwidth, workers)
    lowest, typical, highest = bench.thresholds(arrays)
    click.echo(
        f"On these gradients, 2bit chooses thresholds of {lowest:.2g} to {highest:.2g}. "
        f"A good fixed threshold is about {typical:.2g}."
    )
    return 0


def _parameter_count(text: str) -> float:
    """Parse `--params` into a number of parameters.

    Text that cannot be parsed, or a count outside 1 to 1e13, raises `click.BadParameter`.

    A bare number below a million, without an exponent, counts millions. From 100,000 on, a note on stderr says so.
    """
    try:
        count = float(read_count(text))
    except ValueError as error:
        raise click.BadParameter(f"{text!r}, allowed: {error}") from None

    # The pattern matches a bare number, without a suffix or an exponent.
    if re.fullmatch(r"\d*[.,]?\d*", text.strip()) and count < 1e6:
        if count >= 1e5:
            note = f"--params {text} is read as {count:g} million; for {count:,.0f} parameters, write {count / 1e6:g}M"
            click.echo(remark(note), err=True)
        count *= 1e6

    if not 1 <= count < 1e13:
        raise click.BadParameter(f"{text!r} means {count:g} parameters; allowed: at least 1 and fewer than 1e13")
    return count


def _packet_loss(text: str) -> float:
    """Parse `--loss`, a percentage such as "0.1%", and return it as a fraction.

    Any other bare number counts as a percentage. Invalid text, or a value that is not at least 0% and below 100%,
    raises `click.BadParameter`.

    A bare number between 0 and 1 could be a percentage or a fraction, so it is rejected.
    """
    number = text.strip().removesuffix("%")
    try:
        percent = float(read_number(number))
    except ValueError:
        raise click.BadParameter(f"{text!r}, allowed: a percentage such as 0.1%") from None

    if 0 < percent < 1 and number == text.strip():
        raise click.BadParameter(f"{text!r} could mean {percent:g}% or {100 * percent:g}%; write one of these")
    if not 0 <= percent < 100:
        raise click.BadParameter(f"{text!r}, allowed: at least 0% and less than 100%")
    return percent / 100


@click.command(context_settings={"show_default": True})
@click.option("--bandwidth", default="100Mbit/s", metavar="RATE", help=_BANDWIDTH)
@click.option("--upload", metavar="RATE", help="Upload bandwidth of a worker's link.  [default: --bandwidth]")
@click.option("--download", metavar="RATE", help="Download bandwidth of a worker's link.  [default: --bandwidth]")
@click.option(
    "--first-bandwidth",
    metavar="RATE",
    help="Bandwidth of the first machine, which runs `gradkv launch` and all servers. With this option, plan "
    "predicts only local steps under `gradkv launch`.  [default: the same as a worker's]",
)
@click.option(
    "--loss",
    type=_packet_loss,
    default="0%",
    metavar="PERCENT",
    help="Percentage of packets that the network loses, such as 0.1%.",
)
@click.option(
    "--latency",
    "--rtt",
    type=Amount(MILLISECONDS, "duration", limits=(0, 600_000)),
    default="1ms",
    help="Round-trip time between workers, as ping shows it. A bare number is in ms.",
)
@click.option(
    "--workers",
    type=click.IntRange(2, 1_000_000),
    default=4,
    metavar="N",
    help="Number of workers on all machines together.",
)
@click.option(
    "--gpus-per-machine",
    type=click.IntRange(1),
    default=1,
    metavar="N",
    help="Number of workers (one per GPU) on each machine. They share the machine's link.",
)
@click.option(
    "--params",
    type=_parameter_count,
    default="25M",
    metavar="COUNT",
    help="Number of trained parameters, such as 125M, 7B or 7e9. A bare number below 1000000 is in millions.",
)
@click.option(
    "--step-time",
    type=Amount(SECONDS, "duration", positive=True, limits=(1e-6, 86_400)),
    default="0.5s",
    help="Time of one optimizer step on one worker, without communication, such as 500ms. A bare number is in seconds.",
)
@click.option(
    "--accumulation",
    type=click.IntRange(1, 2**20),
    default=1,
    metavar="N",
    help="Number of batches accumulated in one optimizer step. With local steps, the machines divide these batches "
    "among themselves, and so synchronize more often.",
)
@click.option(
    "--batch-size",
    type=click.IntRange(1, 2**20),
    default=1,
    metavar="N",
    help="Number of samples in a batch on one worker, if local steps may split it, as with the Trainer's own losses. "
    "Leave it out for batches that must stay whole.",
)
@click.option(
    "--floor",
    type=Amount(SECONDS, "duration", positive=True, limits=(1e-6, 86_400)),
    default=f"{PASS_FLOOR_SECONDS}s",
    help="Time of a forward and backward pass on one short sample. Splitting a batch cannot make a pass faster.",
)
@click.option(
    "--codec",
    "chosen",
    metavar="TYPE[,NAME=VALUE...]",
    multiple=True,
    default=["auto"],
    help="Codec to measure and compare, such as qsgd,bits=4; repeatable. With auto or pull=auto, the results that "
    "workers pull are compressed like their pushes. Otherwise pulls are lossless in the 'servers' rows, and "
    "uncompressed for local steps.",
)
@click.option(
    "--device",
    type=click.Choice(["gpu", "cpu"], case_sensitive=False),
    default="gpu",
    help="Device that the workers train on. On a CPU, compression and communication compete with training for the "
    "cores.",
)
@click.option(
    "--gpu-codec",
    metavar="ENCODE,DECODE",
    help="Encoding and decoding speed of the codec auto on the workers' GPUs, such as 20GB/s,30GB/s. `gradkv "
    "doctor` prints this option.  [default: time the codecs on this CPU]",
)
@IMPORTS
def plan(
    bandwidth: str,
    latency: float,
    loss: float,
    workers: int,
    params: float,
    step_time: float,
    chosen: tuple[str, ...],
    gpus_per_machine: int,
    accumulation: int,
    batch_size: int,
    floor: float,
    device: str,
    gpu_codec: str | None,
    imports: tuple[str, ...],
    **rates: str | None,
) -> int:
    """Recommend a training method for your network.

    Compares plain DDP, DDP with compression hooks, parameter servers and local steps (DiLoCo), without training. It
    predicts each method's step time, utilization (the fraction of time spent computing), speed-up over one machine and
    traffic. On a local network, it recommends the simplest method that is nearly as fast as the best. If the machines'
    links differ, describe the slowest.
    """
    from kvstore.server.measure import plan as planning
    from kvstore.server.measure.codecs import parse_bandwidth
    from kvstore.server.measure.cpu_times import measure_copy
    from kvstore.server.tables import console

    import_modules(imports)
    if workers % gpus_per_machine or workers == gpus_per_machine:
        text = f"{gpus_per_machine}, allowed: a number that divides the {workers} --workers among two or more machines"
        raise click.BadParameter(text, param_hint="--gpus-per-machine")
    if gpu_codec is not None and device == "cpu":
        raise ConfigError("--gpu-codec is for workers that train on a GPU; leave out either it or --device cpu")
    gpu_times = None if gpu_codec is None else planning.parse_gpu_times(gpu_codec)

    # `rates` holds the options that override `--bandwidth` for one direction, or for the first machine.
    default_rate = parse_bandwidth(bandwidth)
    given_rates = {
        name: parse_bandwidth(text, "--" + name.replace("_", "-")) for name, text in rates.items() if text is not None
    }
    upload = given_rates.get("upload", default_rate)
    download = given_rates.get("download", default_rate)
    job = planning.PlannedJob(
        workers=workers,
        elements=params,
        step=step_time,
        bandwidth=upload,
        latency=latency / 1000,
        loss=loss,
        download=download,
        per_machine=gpus_per_machine,
        first_bandwidth=given_rates.get("first_bandwidth"),
        accumulation=accumulation,
        batch_size=batch_size,
        floor=floor,
        trains_on_cpu=device == "cpu",
        copy_seconds=measure_copy() if device == "cpu" else 0.0,
    )

    codecs = planning.measure_codecs(chosen, workers, gpu_times)

    # The other methods in the table assume equal links, so it is omitted with `--first-bandwidth`.
    if job.first_bandwidth is None:
        planning.print_plan(job, planning.ways(job, codecs, planning.measure_powersgd()))
    for name, codings in codecs.items():
        console().print(planning.launch_verdict(job, name, *codings))
    console().print(f"\n{planning.describe_needs(job)}")
    console().print(f"\n{planning.describe_codec_times(job, has_gpu_times=gpu_times is not None)}")
    return 0


@click.command("simulate-gossip")
@click.option(
    "-n",
    "--workers",
    type=click.IntRange(2, 4096),
    metavar="N",
    help="Number of workers.  [default: 32, or the size of the matrix]",
)
@click.option(
    "--matrix",
    default="uniform",
    show_default=True,
    metavar="uniform|cities|FILE",
    help="Bandwidth between each pair of workers. uniform draws it from 0 to 5 MB/s. cities draws it from 2.5 to "
    "37.5 MB/s, but gives two in seven workers at most 0.25 MB/s. FILE is a CSV matrix in MB/s, in which the "
    "slower direction of each link counts.",
)
@click.option("--compare", is_flag=True, help="Also simulate random pairing, and a ring that sends whole models.")
@click.option(
    "--b-thres",
    metavar="RATE|auto",
    default="auto",
    show_default=True,
    help="Bandwidth threshold: prefer to pair workers whose link is faster than this. A bare number is in MB/s. "
    "auto is the highest threshold that keeps all workers connected, each with a quarter of its links.",
)
@click.option(
    "--t-thres",
    type=int,
    metavar="N",
    default=20,
    show_default=True,
    help="Reconnect groups of workers after N rounds without a direct or indirect exchange between them.",
)
@click.option(
    "--variant",
    metavar="bridge|paper",
    default="bridge",
    show_default=True,
    help="How to reconnect such groups (see --t-thres): bridge uses their fastest links, and paper ignores "
    "bandwidth in that round, as SAPS-PSGD does.",
)
@click.option(
    "-c",
    type=int,
    default=100,
    show_default=True,
    metavar="C",
    help="Compression ratio: a pair of workers exchanges 1 in C parameters per round.",
)
@click.option(
    "--elements",
    type=Amount(ELEMENTS, "count", positive=True, limits=(0, 1e13)),
    default="1663370",
    show_default=True,
    help="Number of float32 model parameters, such as 25M.",
)
@click.option(
    "--rounds",
    type=click.IntRange(1),
    metavar="N",
    default=3000,
    show_default=True,
    help="Number of rounds to simulate. In each round, the workers form new pairs.",
)
@click.option(
    "--seed",
    type=int,
    metavar="N",
    default=0,
    show_default=True,
    help="Random seed for the bandwidths, the pairs and the choice of exchanged parameters.",
)
@click.option("-o", "--output", type=click.Path(dir_okay=False, path_type=Path), help="Plot the result to a PNG file.")
def simulate_gossip(
    workers: int | None, matrix: str, compare: bool, elements: float, rounds: int, output: Path | None, **settings: Any
) -> int:
    """Simulate how fast gossip averages workers' models.

    In gossip (SAPS-PSGD), pairs of workers average a part of their weights in each round. This command pairs workers
    as a real job does and averages random models, without training. It prints rho (the second eigenvalue of the mean
    mixing matrix; lower is faster), the bandwidths of the links used, and the time until the distance between the
    models has shrunk tenfold. With --compare, a strategy with short rounds may run more than --rounds, so that it gets
    as much simulated time as the others.
    """
    from kvstore.server.measure.gossip import Scheme, cities, compare_schemes, plot, print_traces, uniform
    from kvstore.server.measure.matrix import read_speeds

    gossip = read_gossip_settings({}, **settings)
    if output is not None and not output.parent.is_dir():
        raise ConfigError(f"--output is {str(output)!r}, but the directory {str(output.parent)!r} does not exist")

    # If a file has the name of a random matrix, only the exact lowercase name selects the random one.
    generators = {"uniform": uniform, "cities": cities}
    if (kind := matrix.strip().lower()) in generators and (kind == matrix or not Path(matrix).exists()):
        speeds = generators[kind](workers or 32, gossip.seed)
    else:
        speeds = read_speeds(Path(matrix))
        if workers not in (None, len(speeds)):
            raise ConfigError(f"{matrix} has bandwidths for {len(speeds)} workers, not {workers}; omit -n")

    schemes = list(Scheme) if compare else [Scheme.ADAPTIVE]
    traces = compare_schemes(schemes, speeds, gossip, rounds, math.ceil(elements))
    title = f"{len(speeds)} workers, matrix {Path(matrix).name}, 1 element in {gossip.c}, seed {gossip.seed}"
    print_traces(traces, title)
    if output is not None:
        plot(traces, title, output)
    return 0


COMMANDS = (status, check, doctor, export, codecs, bench_codec, plan, simulate_gossip)
