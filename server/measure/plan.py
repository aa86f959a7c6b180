"""`gradkv plan`: compares the predicted methods of training, recommends one, and prints the result.

`job` describes the machines and links. `every_step` predicts the methods that exchange gradients in every step, and
`launched` predicts local steps, both from the times of `cpu_times`. `scripts/bench/wan.py` compares the predictions
with real runs, and `scripts/bench/slow_links.py` times such runs on a local network.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from kvstore.network.bandwidth import FAR_ROUND_TRIP_SECONDS
from kvstore.server.measure.codecs import parse_bandwidth, parse_codec
from kvstore.server.measure.coding import HANDLING_FACTOR, CodecCost, GpuTimes
from kvstore.server.measure.cpu_times import measure_codec, measure_merge, measure_powersgd
from kvstore.server.measure.every_step import (
    BACKWARD,
    BUCKET,
    POWERSGD_RANK,
    UNEVEN,
    EveryStepMethod,
    codec_hook,
    fp16_hook,
    plain_ddp,
    powersgd_hook,
    servers,
)
from kvstore.server.measure.job import FIRST_WINDOW, HEADERS, MAX_WINDOW_BYTES, PACKET, PlannedJob
from kvstore.server.measure.launched import (
    BLOCKED_PER_PARAMETER,
    DEFAULT_CODEC,
    UNDERUSE,
    LocalStepsMethod,
    describe_needs,
    launch_verdict,
    launched_length,
    launched_round,
    percent,
)
from kvstore.server.tables import console, table
from kvstore.validation import wrong_parameter

# Scripts import all parts of a prediction from this module.
__all__ = [
    "BACKWARD",
    "BLOCKED_PER_PARAMETER",
    "BUCKET",
    "BUSY",
    "DEFAULT_CODEC",
    "FIRST_WINDOW",
    "HANDLING_FACTOR",
    "HEADERS",
    "MAX_WINDOW_BYTES",
    "PACKET",
    "POWERSGD_RANK",
    "RULE",
    "UNDERUSE",
    "UNEVEN",
    "CodecCost",
    "EveryStepMethod",
    "LocalStepsMethod",
    "Method",
    "PlannedJob",
    "best_first",
    "describe_codec_times",
    "describe_needs",
    "launch_verdict",
    "launched_length",
    "launched_round",
    "measure_codec",
    "measure_codecs",
    "measure_merge",
    "measure_powersgd",
    "parse_gpu_times",
    "print_plan",
    "recommended",
    "verdict",
    "ways",
]

RULE = (
    "Use local steps if the machines are distant, or may come and go. Use codec_hook if a fixed set of machines shares "
    "a slow local network. Keep plain DDP if the network is fast."
)
"""The rule of thumb that the plan prints. The quick start has the same conditions."""
ABOUT_AS_FAST = 0.8
"""The fraction of the best speed-up that a simpler method must reach. Predictions can be off by that much."""
BUSY = 0.9
"""The utilization from which even distant machines keep plain DDP."""
THRESHOLDS = (
    f"On a local network, plan recommends the simplest method that reaches {ABOUT_AS_FAST:.0%} of the best speed-up: "
    f"plain DDP, then codec_hook, then local steps. If a round trip takes {FAR_ROUND_TRIP_SECONDS * 1000:g} ms "
    "or more, it recommends "
    f"local steps, unless plain DDP computes for {BUSY:.0%} of the time."
)
"""How `recommended` applies the `RULE`. The quick start has the same sentences."""

Method = EveryStepMethod | LocalStepsMethod
Codings = Mapping[str, tuple[CodecCost, CodecCost]]
"""The measured costs of pushes and of pulls, by codec setting, such as 'qsgd,bits=8'."""


def parse_gpu_times(text: str) -> GpuTimes:
    """Parse `--gpu-codec`, a GPU's encoding and decoding rates such as '20GB/s,30GB/s', into seconds per byte.

    Raises `ParameterError` unless there are two valid rates.
    """
    rates = text.split(",")
    if len(rates) != 2:
        allowed = "the rates of encoding and of decoding, such as 20GB/s,30GB/s. `gradkv doctor` prints them on a GPU"
        raise wrong_parameter("--gpu-codec", "gpu-codec", text, allowed)
    return GpuTimes(*(1 / parse_bandwidth(rate, "--gpu-codec") for rate in rates))


def measure_codecs(texts: Sequence[str], workers: int, gpu: GpuTimes | None = None) -> Codings:
    """Measure each codec setting in `texts` on this CPU, and return its push and pull costs by its text.

    `gpu` is attached to the pushes of the default codec, which is the only one that the doctor times. Raises
    `ParameterError` or `UnknownNameError` for an invalid setting, and `ParameterError` if `gpu` is given without the
    default codec.
    """
    defaults = [text for text in texts if parse_codec(text) == parse_codec(DEFAULT_CODEC)]
    if gpu is not None and not defaults:
        allowed = f"codecs that include {DEFAULT_CODEC}, whose rates --gpu-codec gives. Add --codec {DEFAULT_CODEC}"
        raise wrong_parameter("--codec", "codec", " ".join(texts), allowed)

    codecs = {}
    for text in texts:
        push, pull = measure_codec(text, workers)
        codecs[text] = replace(push, gpu=gpu if text in defaults else None), pull
    return codecs


def ways(job: PlannedJob, codecs: Codings, powersgd: float = 0.0) -> list[Method]:
    """Return all training methods that are compared, plain DDP first.

    They are PyTorch's hooks and uncompressed servers, and for each codec the hook (if the codec suits it), servers and
    local steps. `powersgd` is the result of `measure_powersgd`.
    """
    methods: list[Method] = [plain_ddp(job), fp16_hook(job), powersgd_hook(job, powersgd), servers(job)]
    for name, (push, pull) in codecs.items():
        if push.suits_hook:
            methods.append(codec_hook(job, name, push))
        methods += [servers(job, name, push, pull), LocalStepsMethod(name, push, pull)]
    return methods


def best_first(found: Sequence[Method], job: PlannedJob) -> list[Method]:
    """Return the methods sorted by predicted step time. In a tie, local steps come last."""
    return sorted(found, key=lambda way: (round(way.seconds(job), 4), isinstance(way, LocalStepsMethod)))


def _best_for_every_step(methods: Sequence[Method], job: PlannedJob) -> EveryStepMethod:
    """Return the fastest method that exchanges gradients in every step and may be recommended.

    Methods marked `for_comparison` or `for_horovod` are excluded, and the others are compared by `seconds`.
    """
    offered = (
        method
        for method in methods
        if isinstance(method, EveryStepMethod) and not (method.for_comparison or method.for_horovod)
    )
    return min(offered, key=lambda method: method.seconds(job))


def _candidates(methods: Sequence[Method], job: PlannedJob) -> list[Method]:
    """Return the methods that may be recommended, simplest first: plain DDP, a faster method, and local steps.

    Plain DDP is `methods[0]`. The second is `_best_for_every_step`, which is omitted if that is plain DDP. Among the
    codecs for local steps, the one with the shortest rounds wins, because workers drift apart in long ones.
    """
    candidates = [methods[0]]
    if (every_step := _best_for_every_step(methods, job)) is not methods[0]:
        candidates.append(every_step)
    if local_methods := [method for method in methods if isinstance(method, LocalStepsMethod)]:
        candidates.append(min(local_methods, key=lambda method: (method.length(job), method.seconds(job))))
    return candidates


def recommended(found: Sequence[Method], job: PlannedJob) -> Method:
    """Return the simplest method that is about as fast as any, as `THRESHOLDS` describes.

    On a local network, it is the first of `_candidates` that reaches `ABOUT_AS_FAST` of the best speed-up. Distant
    machines get local steps, unless plain DDP has a utilization of at least `BUSY`.

    Methods are compared by their speed-up over one machine, not by utilization: local steps keep machines busy, but
    need more steps to reach a loss. Distant machines do not get the hook, which would expose every step to a stall of
    the link or the loss of a machine.
    """
    candidates = _candidates(found, job)
    ddp = candidates[0]
    last = candidates[-1]
    if job.latency >= FAR_ROUND_TRIP_SECONDS and isinstance(last, LocalStepsMethod):
        return ddp if job.step / ddp.seconds(job) >= BUSY else last

    best_speedup = max(method.speedup(job) for method in candidates)
    return next(method for method in candidates if method.speedup(job) >= ABOUT_AS_FAST * best_speedup)


def verdict(found: Sequence[Method], job: PlannedJob) -> str:
    """Return the paragraph that recommends a method and says how to switch it on.

    For a method that exchanges in every step, it adds the utilization and the speed-up. For local steps, it says why
    such a method would be worse. It recommends one machine if that is estimated to be faster than local steps.
    """
    way = recommended(found, job)
    if isinstance(way, EveryStepMethod):
        text = (
            f"Recommended: {way.title}: {way.code}. Workers then compute {percent(job.step / way.seconds(job))} of "
            f"the time, for {way.speedup(job):.1f} times the throughput of one machine."
        )
        if way.speedup(job) < 1:
            text += " So one machine alone is faster."
        return f"{text} Use local steps, described below, only if machines may come and go."

    if way.speedup(job) < 1:
        return f"Recommended: one machine, which is estimated to be faster. If you need several, use {way.code}."

    text = f"Recommended: local steps: {way.code}."
    fastest = _best_for_every_step(found, job)
    busy = job.step / fastest.seconds(job)
    if busy >= BUSY:
        method = "codec_hook" if fastest.name.startswith("codec_hook") else "DistributedOptimizer"
        return f"{text} {method} would keep the workers busy too, but every step would depend on all distant machines."
    return f"{text} Synchronizing every step, {_bottleneck(fastest, job)} would limit utilization to {percent(busy)}."


def _bottleneck(way: EveryStepMethod, job: PlannedJob) -> str:
    """Return the name of a round's largest part: 'bandwidth', 'latency', or 'encoding and decoding'.

    On a lossy link, the second is called 'latency and packet loss'.
    """
    sending = way.bytes / job.rate
    computing = way.computing + way.gpu_computing

    # The rest of the round is spent waiting for round trips and retransmissions.
    waiting = way.round_seconds(job) - computing - way.uneven * sending
    parts = {"bandwidth": sending, "latency and packet loss" if job.loss else "latency": waiting}
    parts["encoding and decoding"] = computing
    return max(parts, key=parts.__getitem__)


def describe_codec_times(job: PlannedJob, has_gpu_times: bool) -> str:
    """Return a paragraph on the processors on which the predictions assume that training and the codecs run."""
    if job.trains_on_cpu:
        return "Codec times were measured on this CPU. Training is assumed to share the CPU, so they add to each step."
    if has_gpu_times:
        return (
            f"With {DEFAULT_CODEC}, workers encode at the rate of --gpu-codec, and the hook also decodes on the GPU. "
            "Work on the GPU adds to each step, whereas work on an idle CPU can overlap with the backward pass. "
            "All other codec times were measured on this CPU, including the servers' work and the decoding of pulls."
        )
    return (
        "Codec times were measured on this CPU, and training is assumed to run on a GPU (see --device). To use a GPU's "
        f"times for the codec {DEFAULT_CODEC}, run `gradkv doctor` there, and pass the --gpu-codec that it prints."
    )


def _link(job: PlannedJob) -> str:
    """Describe the job's links, as in '100 Mbit/s and 1 ms', with any different download rate and packet loss."""
    rates = f"{job.bandwidth * 8 / 1e6:g} Mbit/s"
    if job.download not in (None, job.bandwidth):
        rates += f" up, {(job.download or 0) * 8 / 1e6:g} Mbit/s down"
    return f"{rates} and {job.latency * 1000:g} ms" + (f" with {job.loss * 100:g}% packet loss" if job.loss else "")


def print_plan(job: PlannedJob, found: Sequence[Method]) -> None:
    """Print the job's assumptions, a table with each method's predictions, some notes, and the recommendation."""
    count = f"{job.elements / 1e9:g} billion" if job.elements >= 1e9 else f"{job.elements / 1e6:g} million"
    machines = f" on {job.machines} machines" if job.per_machine > 1 else ""
    console().print(
        f"{job.workers} workers{machines}, links of {_link(job)}, "
        f"{count} parameters, {job.step:g} s per step. See --help to change these."
    )

    columns = "s/step", "utilization", "speed-up", "first machine sends"
    rich_table = table("Predicted, shortest step first", ("method",), columns)
    best = recommended(found, job)
    for way in best_first(found, job):
        seconds = way.seconds(job)
        name = f"> {way.title}" if way is best else way.title
        rich_table.add_row(
            name, f"{seconds:.3f}", percent(job.step / seconds), f"{way.speedup(job):.2f}", way.traffic(job)
        )
    console().print(rich_table)

    if job.throughput(1) < job.rate:
        console().print(
            f"One TCP connection carries only {job.throughput(1) * 8 / 1e6:.3g} Mbit/s on this link, with Linux's "
            "default settings. DistributedDataParallel and PowerSGD use a single connection."
        )
    if job.loss > 0.05:
        console().print("Above 5 % packet loss TCP stalls in retransmission timeouts: expect much longer steps.")

    console().print(
        "> marks the recommended method. Utilization is the share of time spent computing. The speed-up is relative to "
        "one machine. For local steps, it compares the time to reach the same loss, and is the middle of the range "
        f"estimated for the codec {DEFAULT_CODEC}. For the other methods, it compares throughput."
    )
    console().print("PyTorch's fp16 and PowerSGD hooks are for comparison. PowerSGD needs more steps to reach a loss.")
    console().print(
        "codec_hook is gradkv's compression hook for DDP. The 'servers' rows are gradkv's Horovod-style "
        "DistributedOptimizer, with a parameter server on each machine."
    )
    console().print(f"\n{RULE} {THRESHOLDS}")
    console().print(f"\n{verdict(found, job)}\n")
