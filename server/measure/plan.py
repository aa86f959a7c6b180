"""`gradkv plan`: which way of training suits a link, as predicted from bytes, delays and computing.

A round takes `bytes / bandwidth + trips * latency`, or longer if TCP's window limits its connections. TCP's slow start
and retransmissions add to that, and `computing` seconds to encode and decode. Gradients that are sent during the
backward pass overlap with it, which hides up to two thirds of a batch. Local steps are those of `gradkv launch` with
`sync_every="auto"`: the job's own rule chooses their length and their overlap. Bytes are the busiest link's, in one
direction. The workers of a machine share its link. Our methods sum among them first, which is taken to cost no time.
`scripts/bench/wan.py` compares the predictions with real runs.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path

import numpy as np

from kvstore.checkpoint.placement import Placement
from kvstore.compression.codec import Params
from kvstore.compression.policy import CompressionPolicy, warm_up
from kvstore.compression.registry import codec_fields, make_codec
from kvstore.compression.two_stages import encodes_twice
from kvstore.distributed.session.lane import FAR_MESSAGES
from kvstore.local_steps.auto_scale.division import Division, next_division
from kvstore.local_steps.footprint import Footprint
from kvstore.local_steps.outer.default_scaled_merge import scaled_merge
from kvstore.local_steps.timing.auto_length_rule import STALENESS_DIVISOR, Agreement, Costs, LengthRule, longest_delay
from kvstore.network.bandwidth import FAR
from kvstore.network.tunnel.stream import MAX_CONNECTIONS
from kvstore.server.measure.codecs import measure, parse_codec
from kvstore.server.measure.speedup import describe_speedup
from kvstore.server.observe.traffic import HEADERS, gigabytes_per_hour
from kvstore.server.tables import console, table
from kvstore.wording import describe_size

RULE = (
    "Use local steps if the machines are distant, or may come and go. Use the hook if a fixed set of machines shares "
    "a slow local network. Keep plain DDP if the network is fast."
)
"""The quick start has the same conditions."""
DEFAULT_CODEC = "auto"
BACKWARD = 2 / 3
"""The share of a training step that `backward` takes (twice the multiplications of `forward`)."""
BUCKET = 25 << 20
"""Bytes of gradients that DistributedDataParallel gathers before it sends any."""
BUSY = 0.9
"""The part of the time that machines should compute."""
HANDLING = 1.5
"""CPU time of a round for each second in its codec: the rest goes to messages, checks and cache misses."""
UNEVEN = 1.2
"""How much longer gloo's all-to-all takes than its bytes need: its streams share a link unevenly, and all wait for the
slowest. A ring has one stream per link, and the servers' connections limit their buffers to prevent it."""
PACKET = 1448
"""Bytes of payload in a TCP packet."""
FIRST_WINDOW, LARGEST_WINDOW = 10 * PACKET, 3e6
"""Bytes in flight on a TCP connection after a pause, and at most with a stock Linux's buffers."""
POWERSGD_RANK = 4
UNDERUSE = 1.2
"""How much longer a round under `launch` takes than its bytes need: workers begin and end at different times."""
BLOCKED_PER_PARAMETER = 6e-9
"""Seconds for which a round of local steps blocks training, to copy the weights and AdamW's state."""


@dataclass(frozen=True)
class Job:
    """What is to be trained, and over which links.

    elements: parameters of the model, float32. step: seconds that one training step computes. bandwidth: bytes per
    second that each machine can upload, and also download unless `download` is given. latency: seconds there and back.
    loss: the probability that a packet is lost. per_machine: how many of the workers share a machine.
    first_bandwidth: that of the machine of `gradkv launch`, each way, if it differs from the others'.
    accumulation: the batches of a step, which local steps may divide.
    """

    workers: int
    elements: float
    step: float
    bandwidth: float
    latency: float
    loss: float = 0.0
    download: float | None = None
    per_machine: int = 1
    first_bandwidth: float | None = None
    accumulation: int = 1

    @property
    def parts(self) -> float:
        """Into so many optimizer steps local steps divide a step, as long as the machines' updates agree."""
        return next_division(Division(), self.machines, self.accumulation).parts

    @property
    def machines(self) -> int:
        return self.workers // self.per_machine

    def ring(self, size: float) -> tuple[float, float]:
        """Bytes on a link, and trips, of a ring all-reduce. It goes twice around all workers, machine by machine."""
        laps = 2 * (self.workers - 1) / self.workers
        return laps * size, laps * self.machines

    @property
    def rate(self) -> float:
        """Bytes of payload per second. Every worker sends as much as it receives, so the slower direction decides."""
        return min(self.bandwidth, self.download or math.inf) / HEADERS

    @property
    def window(self) -> float:
        """Bytes that a CUBIC connection sustains per round trip: the greater of its own and Reno's mean window."""
        if not self.loss:
            return LARGEST_WINDOW
        cubic, reno = 1.054 * math.pow(self.latency / self.loss, 0.75), 1.22 / math.sqrt(self.loss)
        return min(PACKET * max(cubic, reno), LARGEST_WINDOW)

    def throughput(self, connections: int) -> float:
        """Bytes of payload per second over so many connections."""
        return min(self.rate, connections * self.window / self.latency) if self.latency else self.rate

    def tcp_delay(self, size: float, connections: int) -> float:
        """Seconds that slow start and retransmission add to a transfer of `size` bytes after a pause."""
        in_flight = min(self.throughput(connections) * self.latency, size)
        growth = max(in_flight / (connections * FIRST_WINDOW), 1.0)
        slow_start = math.log2(growth) - (1 - 1 / growth)  # the window doubles in each round trip
        retransmission = 1 - math.pow(1 - self.loss, in_flight / PACKET)  # a loss in the last window costs a trip
        return (slow_start + retransmission) * self.latency


@dataclass(frozen=True)
class Coding:
    """A measured codec: the share of the bytes that it sends, and the seconds that it takes per byte of a gradient.

    `suits_hook`: it works in `codec_hook` of DistributedDataParallel: it needs no servers and keeps its whole residual.
    `two_stages`: the hook sums a share on each worker and encodes the mean again, rather than all-gathering gradients.
    """

    share: float = 1.0
    encode: float = 0.0
    decode: float = 0.0
    suits_hook: bool = True
    two_stages: bool = True


@dataclass(frozen=True)
class Way:
    """A way of training that exchanges gradients in every step. `code`: what switches it on.

    `gathered`: the share of the gradients that is computed before the first of them leaves. `uneven`: see `UNEVEN`.
    `connections`: the most that a worker sends over. `for_comparison`: it is listed, but never recommended.
    `for_horovod`: nor is this one, since the hook does the same without servers.
    """

    name: str
    code: str
    bytes: float
    trips: float
    computing: float = 0.0
    gathered: float = 0.0
    uneven: float = 1.0
    connections: int = 1
    for_comparison: bool = False
    for_horovod: bool = False

    @property
    def title(self) -> str:
        """The name as users see it."""
        return self.name.replace(", raw", ", uncompressed")

    def round_seconds(self, job: Job) -> float:
        """Predict the time of an exchange that overlaps with nothing."""
        by_link = self.uneven * self.bytes / job.rate + self.trips * job.latency
        by_window = self.bytes / job.throughput(self.connections)
        return max(by_link, by_window) + job.tcp_delay(self.bytes, self.connections) + self.computing

    def seconds(self, job: Job) -> float:
        """Predict the time of a step."""
        hidden = job.step / job.accumulation * BACKWARD * (1 - self.gathered)  # only the last batch sends gradients
        return job.step + max(self.round_seconds(job) - hidden, 0.0)

    def traffic(self, job: Job) -> str:
        """Predict what each machine sends."""
        return gigabytes_per_hour(self.bytes, self.seconds(job))


@dataclass(frozen=True)
class Launched:
    """Local steps under `gradkv launch`, with `sync_every="auto"`. `codec` is a text such as 'qsgd,bits=8'."""

    codec: str
    push: Coding
    pull: Coding

    @property
    def name(self) -> str:
        return f"local steps, {self.codec}"

    @property
    def title(self) -> str:
        return self.name

    @property
    def code(self) -> str:
        """What switches it on."""
        option = "" if self.codec == DEFAULT_CODEC else f" --local-steps-option compression_params={self.codec}"
        argument = "" if self.codec == DEFAULT_CODEC else f", compression_params={codec_fields(self.codec)}"
        return (
            f"gradkv launch --local-steps{option} for a fine-tuning tool or a Trainer script, or gradkv launch with "
            f"LocalSteps(model, optimizer=optimizer, sync_every='auto'{argument}) in your own loop"
        )

    def round_seconds(self, job: Job) -> float:
        """Predict the time of an exchange of the whole model."""
        return launched_round(job, self.push, self.pull)

    def length(self, job: Job) -> int:
        """Predict the optimizer steps of a round."""
        return launched_length(job, self.round_seconds(job))

    def period(self, job: Job) -> float:
        """Predict the seconds from round to round: steps, copies, and the part of the exchange that no delay hides."""
        exchange, step = self.round_seconds(job), job.step / job.parts
        agreed = _agreement(job, exchange)
        hidden = (STALENESS_DIVISOR if agreed.split_at else 1) * longest_delay(agreed.after) * step
        return agreed.after * step + BLOCKED_PER_PARAMETER * job.elements + max(exchange - hidden, 0.0)

    def seconds(self, job: Job) -> float:
        """Predict the time of a step of the script, with its whole accumulation."""
        return self.period(job) / self.length(job) * job.parts

    def traffic(self, job: Job) -> str:
        """Predict what the first machine sends."""
        return gigabytes_per_hour((job.machines - 1) * 4 * job.elements * self.pull.share, self.period(job))


Method = Way | Launched


def ways(job: Job, codecs: Mapping[str, tuple[Coding, Coding]], powersgd: float = 0.0) -> list[Method]:
    """Return all ways that are compared. `DistributedOptimizer` has a server on each worker's host.

    `codecs` has the codings of pushes and of pulls, by texts such as 'qsgd,bits=8'. `powersgd` is the result of
    `measure_powersgd`.
    """
    n, size = job.machines, 4 * job.elements
    others = (n - 1) / n  # the share of the servers that are on other hosts
    ring_bytes, ring_trips = job.ring(size)
    bucket = BUCKET / max(size, BUCKET)
    far = job.latency >= FAR  # then our methods have a stream of many connections to every other host
    ours = partial(Way, connections=(n - 1) * (MAX_CONNECTIONS if far else 1))

    def servers(push: Coding, pull: Coding) -> tuple[float, float, float]:
        """Bytes, trips and seconds of a round. TCP takes about one trip more to come up to speed."""
        # A server holds 1/n of the model. It decodes n pushes of that, and encodes one pull for all.
        server = push.decode + pull.encode / n
        worker = (push.encode + pull.decode) / job.per_machine  # each worker encodes and decodes only its share
        return others * size * (push.share + pull.share), 2.0, HANDLING * size * (worker + server)

    def all_reduce(push: Coding) -> tuple[float, float, float]:
        """The same for `codec_hook`. Each stage exchanges sizes, then bytes, for one bucket after another.

        Over streams it sends all buckets without waiting, and needs as many trips as the servers.
        """
        encode, decode = (HANDLING * size * seconds / job.per_machine for seconds in (push.encode, push.decode))
        if n > 2 and push.two_stages:
            return 2 * others * size * push.share, 2 if far else 4 / bucket, encode * (1 + 1 / n) + 2 * decode
        return (n - 1) * size * push.share, 2 if far else 2 / bucket, encode + n * decode

    wrapped = "DistributedOptimizer(optimizer, model.named_parameters()"
    found: list[Method] = [
        Way("DistributedDataParallel", "no code change", ring_bytes, ring_trips / bucket, gathered=bucket),
        _powersgd(job, powersgd),
        ours("servers, raw", f"{wrapped})", *servers(Coding(), Coding()), for_horovod=True),
    ]
    for name, (push, pull) in codecs.items():
        params = codec_fields(name)
        hook = f"model.register_comm_hook(None, codec_hook({params}))"
        if push.suits_hook:
            uneven = UNEVEN if n > 2 and not far else 1.0
            found.append(ours(f"codec_hook, {name}", hook, *all_reduce(push), gathered=bucket, uneven=uneven))
        code = f"{wrapped}, compression_params={params})"
        found.append(ours(f"servers, {name}", code, *servers(push, pull), for_horovod=push.suits_hook))
        found.append(Launched(name, push, pull))
    return found


def launched_round(job: Job, push: Coding, pull: Coding) -> float:
    """Predict the seconds of a round of local steps under `gradkv launch`, whose machine has a worker and all servers.

    A chunk's result is sent as soon as all workers have pushed that chunk, so the two directions and the computing
    overlap. The first result and the last push each take about a round trip more.
    """
    size, remote = 4 * job.elements, job.machines - 1
    upload, download = job.bandwidth, job.download or job.bandwidth
    push_rate = min(upload, (job.first_bandwidth or download) / remote)
    pull_rate = min(download, (job.first_bandwidth or upload) / remote)
    connections = MAX_CONNECTIONS if job.latency >= FAR else 1

    def transfer(share: float, rate: float) -> float:
        way = Way("", "", size * share, trips=1, connections=connections)
        return way.round_seconds(replace(job, bandwidth=rate, download=None))

    shorter, longer = sorted([transfer(push.share, push_rate), transfer(pull.share, pull_rate)])
    coding = push.encode + job.machines * push.decode + pull.encode + 2 * pull.decode
    computing = HANDLING * size * (coding + measure_merge())
    return max(UNDERUSE * longer + shorter / FAR_MESSAGES, computing) + 2 * job.latency


def launch_verdict(job: Job, name: str, push: Coding, pull: Coding) -> str:
    """Say how long such a round takes with the codec of this `name`, what limits it, the traffic and the gain."""
    way = Launched(name, push, pull)
    seconds, length = way.round_seconds(job), way.length(job)
    text = (
        f"With local steps and the codec {name}, workers compute {_percent(job.step / way.seconds(job))} of the time. "
        f"An exchange takes {seconds:.1f} s in the background, and all traffic crosses the first machine's link."
    )
    enough = (job.machines - 1) * job.bandwidth
    faster = launched_round(replace(job, first_bandwidth=enough), push, pull)
    if faster < 0.75 * seconds:
        text += f" That link is the limit: with {enough * 8 / 1e6:g} Mbit/s there, an exchange takes {faster:.1f} s."
    divided = f", each with {round(job.accumulation / job.parts)} of the {job.accumulation} batches" * (job.parts > 1)
    text += (
        f" sync_every='auto' chooses rounds of about {length} steps{divided}. Each joined machine then sends "
        f"{gigabytes_per_hour(4 * job.elements * push.share, way.period(job))}, and the first one {way.traffic(job)}."
    )
    if name != DEFAULT_CODEC:  # no other was timed, and error feedback turns the scaling off
        return f"{text} The speed-up is estimated only for the default codec, {DEFAULT_CODEC}."
    return f"{text}\n\n{describe_speedup(job.machines, length, job.parts)}"


def describe_needs(job: Job) -> str:
    """Say how much host memory and disk space a job of `gradkv launch --local-steps --checkpoint-dir` takes."""
    places = Placement(folder=Path()), Placement(servers=0, folder=Path(), has_joined=True, keeps_copy=True)
    first, joined = (Footprint(round(job.elements), 4, place, has_fragments=True) for place in places)
    return (
        f"With a checkpoint directory and AdamW in float32, local steps need up to {describe_size(first.memory)} of "
        f"host memory and {describe_size(first.disk)} of disk space on the first machine, beyond the training itself. "
        f"A joined machine needs up to {describe_size(joined.memory)} and {describe_size(joined.disk)}."
    )


def launched_length(job: Job, exchange_seconds: float) -> int:
    """Predict the steps of a round under `sync_every="auto"`, by the job's own rule."""
    return _agreement(job, exchange_seconds).after


def _agreement(job: Job, exchange_seconds: float) -> Agreement:
    rule = LengthRule(may_split=True, parts=job.parts)
    costs = Costs(
        flight=exchange_seconds / job.step,
        overhead=BLOCKED_PER_PARAMETER * job.elements / job.step,
        flight_seconds=exchange_seconds,
    )
    first = rule.first()  # its pivot is 0, and a split at step 0 would read as none
    return rule.decide(first._replace(pivot=first.after), [costs.in_steps_of(job.parts)])


def _powersgd(job: Job, seconds_per_byte: float) -> Way:
    """PyTorch's PowerSGD hook: three ring all-reduces after the backward pass, of vectors and of the two factors.

    A layer of a transformer has 12 width² parameters, and 16 width rows and columns. The width is an estimate.
    """
    size, width = 4 * job.elements, 2 * job.elements ** (1 / 3)
    sent, ring_trips = job.ring(size * min(POWERSGD_RANK * 16 / (12 * width), 1.0))
    trips, computing = 3 * ring_trips, HANDLING * size * seconds_per_byte
    return Way(f"PowerSGD hook, rank {POWERSGD_RANK}", "", sent, trips, computing, gathered=1.0, for_comparison=True)


def best_first(found: Sequence[Method], job: Job) -> list[Method]:
    """Sort by predicted time; of equal ways, those that exchange in every step come first."""
    return sorted(found, key=lambda way: (round(way.seconds(job), 4), isinstance(way, Launched)))


def _best_for_every_step(found: Sequence[Method], job: Job) -> Way:
    offered = (way for way in found if isinstance(way, Way) and not (way.for_comparison or way.for_horovod))
    return min(offered, key=lambda way: way.seconds(job))


def recommended(found: Sequence[Method], job: Job) -> Method:
    """Apply the `RULE`. Among codecs for local steps, the one with the shortest rounds wins.

    Workers that train by themselves for long drift apart, so more steps between rounds than a link needs cost accuracy.
    So the hook comes first on a local network. Distant machines get local steps, since the hook would expose every step
    to a stall of the link or the loss of a machine.
    The first way, plain DistributedDataParallel, needs no change at all: it is taken whenever it will do.
    """
    if job.step / found[0].seconds(job) >= BUSY:
        return found[0]
    exact = _best_for_every_step(found, job)
    local = [way for way in found if isinstance(way, Launched)]
    if not local or (job.latency < FAR and job.step / exact.seconds(job) >= BUSY):
        return exact
    return min(local, key=lambda way: (way.length(job), way.seconds(job)))


def verdict(found: Sequence[Method], job: Job) -> str:
    """Say which way to take, how to switch it on, and what limits the others."""
    way = recommended(found, job)
    if isinstance(way, Way):
        return (
            f"Recommended: {way.title}: {way.code}. Workers then compute {_percent(job.step / way.seconds(job))} of "
            "the time. The rest applies only if you need local steps because machines may come and go."
        )
    text, exact = f"Recommended: local steps: {way.code}.", _best_for_every_step(found, job)
    use = job.step / exact.seconds(job)
    if use >= BUSY:
        method = "The hook" if exact.name.startswith("codec_hook") else "DistributedOptimizer"
        return f"{text} {method} would keep the workers busy too, but every step would depend on all distant machines."
    return f"{text} Synchronizing every step, {_bottleneck(exact, job)} would limit utilization to {_percent(use)}."


def _bottleneck(way: Way, job: Job) -> str:
    """Name the largest part of a round."""
    sending = way.bytes / job.rate
    waiting = way.round_seconds(job) - way.computing - way.uneven * sending
    parts = {"bandwidth": sending, "latency and packet loss" if job.loss else "latency": waiting}
    parts["encoding and decoding"] = way.computing
    return max(parts, key=parts.__getitem__)


def _percent(share: float) -> str:
    return f"{share:.0%}" if share >= 0.01 else "under 1%"


def measure_codec(text: str, workers: int) -> tuple[Coding, Coding]:
    """Measure pushes and pulls of a codec such as 'qsgd,bits=8' as `bench-codec` does, on two million normal numbers.

    Raises ParameterError, UnknownNameError: a store of so many workers would refuse it.
    """
    policy = CompressionPolicy.parse(text)
    policy.check_workers(workers)
    warm_up(policy, announce=True)
    params, sample = parse_codec(text), np.random.default_rng(0).standard_normal((2048, 1024), np.float32)

    def coding(params: Params) -> Coding:
        figure, codec = measure([sample], params), make_codec(params)
        amounts = figure.sent_bytes, figure.encode_seconds, figure.decode_seconds
        share, encode, decode = (amount / sample.nbytes for amount in amounts)
        suits_hook = not codec.accumulates and codec.residual_decay == 1
        return Coding(share, encode, decode, suits_hook, encodes_twice(codec))

    return coding(params), Coding() if params.pull == "none" else coding(params.pull)


@cache
def measure_merge() -> float:
    """Return the seconds per byte of a model that the default outer step takes here."""
    chunk, seconds = np.random.default_rng(0).standard_normal((256, 1024), np.float32), []
    for _ in range(3):
        start = time.perf_counter()
        scaled_merge(chunk.reshape(-1), chunk.shape, 0, 2, ())
        seconds.append(time.perf_counter() - start)
    return min(seconds) / chunk.nbytes


def measure_powersgd() -> float:
    """Return the seconds per byte of a gradient that PowerSGD's products and error feedback take here."""
    matrix = np.random.default_rng(0).standard_normal((2048, 1024), np.float32)
    error, factor, seconds = np.zeros_like(matrix), matrix[:1024, :POWERSGD_RANK].copy(), []
    for _ in range(3):
        start = time.perf_counter()
        error += matrix
        basis = np.linalg.qr(error @ factor)[0]
        error -= basis @ (error.T @ basis).T
        seconds.append(time.perf_counter() - start)
    return min(seconds) / matrix.nbytes


def _link(job: Job) -> str:
    rates = f"{job.bandwidth * 8 / 1e6:g} Mbit/s"
    if job.download not in (None, job.bandwidth):
        rates += f" up, {(job.download or 0) * 8 / 1e6:g} Mbit/s down"
    return f"{rates} and {job.latency * 1000:g} ms" + (f" with {job.loss * 100:g}% packet loss" if job.loss else "")


def print_plan(job: Job, found: Sequence[Method]) -> None:
    """Print what was assumed, a row for each way, and the code that switches the recommended one on."""
    count = f"{job.elements / 1e9:g} billion" if job.elements >= 1e9 else f"{job.elements / 1e6:g} million"
    machines = f" on {job.machines} machines" if job.per_machine > 1 else ""
    console().print(
        f"{job.workers} workers{machines}, links of {_link(job)}, "
        f"{count} parameters, {job.step:g} s per step. See --help to change these."
    )
    shown = table("Predicted, fastest first", ("method",), ("s/step", "utilization", "first machine sends"))
    best = recommended(found, job)
    for way in best_first(found, job):
        seconds = way.seconds(job)
        name = f"> {way.title}" if way is best else way.title
        shown.add_row(name, f"{seconds:.3f}", _percent(job.step / seconds), way.traffic(job))
    console().print(shown)
    if job.throughput(1) < job.rate:
        console().print(
            f"One TCP connection carries only {job.throughput(1) * 8 / 1e6:.3g} Mbit/s on this link, with Linux's "
            "default settings. DistributedDataParallel and PowerSGD send over one."
        )
    if job.loss > 0.05:
        console().print("Above 5 % packet loss TCP stalls in retransmission timeouts: expect much longer steps.")
    console().print("PowerSGD is listed for comparison: it needs more steps to reach the same loss.")
    console().print("The rows named servers are DistributedOptimizer, for Horovod scripts, with one on each machine.")
    console().print(
        f"\n{RULE} Here, distant means a round trip of {FAR * 1000:g} ms or more, and fast a utilization of "
        f"{BUSY:.0%}. If the hook stays below that, use local steps."
    )
    console().print(f"\n{verdict(found, job)}\n")
