"""Predicts a job of `gradkv launch --local-steps`: its exchanges, the length of its rounds, and its traffic.

The job has `sync_every="auto"`, so its own rule chooses the rounds' length and their overlap with training.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

from kvstore.checkpoint.placement import Placement
from kvstore.compression.registry import codec_fields
from kvstore.distributed.session.lane import FAR_MESSAGES
from kvstore.local_steps.footprint import Footprint
from kvstore.local_steps.timing.auto_length_rule import STALENESS_DIVISOR, Agreement, Costs, LengthRule, longest_delay
from kvstore.network.bandwidth import FAR
from kvstore.network.tunnel.stream import MAX_CONNECTIONS
from kvstore.server.measure.coding import HANDLING, Coding
from kvstore.server.measure.cpu_times import measure_merge
from kvstore.server.measure.every_step import Way
from kvstore.server.measure.job import Job
from kvstore.server.measure.speedup import describe_speedup, speedup_range
from kvstore.server.observe.traffic import gigabytes_per_hour
from kvstore.wording import describe_size

DEFAULT_CODEC = "auto"
UNDERUSE = 1.2
"""How much longer a round under `launch` takes than its bytes need: workers begin and end at different times."""
BLOCKED_PER_PARAMETER = 6e-9
"""Seconds for which a round of local steps blocks training, to copy the weights and AdamW's state."""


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
        exchange = self.round_seconds(job)
        step = job.step / job.parts
        agreed = _agreement(job, exchange)
        hidden = (STALENESS_DIVISOR if agreed.split_at else 1) * longest_delay(agreed.after) * step
        return agreed.after * step + BLOCKED_PER_PARAMETER * job.elements + max(exchange - hidden, 0.0)

    def seconds(self, job: Job) -> float:
        """Predict the time of a step of the script, with its whole accumulation."""
        return self.period(job) / self.length(job) * job.parts

    def speedup(self, job: Job) -> float:
        """Estimate how many times sooner than one machine the job reaches a loss: the middle of `speedup_range`."""
        return sum(speedup_range(job.machines, self.length(job), job.parts)) / 2

    def traffic(self, job: Job) -> str:
        """Predict what the first machine sends."""
        return gigabytes_per_hour((job.machines - 1) * 4 * job.elements * self.pull.share, self.period(job))


def launched_round(job: Job, push: Coding, pull: Coding) -> float:
    """Predict the seconds of a round of local steps under `gradkv launch`, whose machine has a worker and all servers.

    A chunk's result is sent as soon as all workers have pushed that chunk, so the two directions and the computing
    overlap. The first result and the last push each take about a round trip more.
    """
    size = 4 * job.elements
    remote = job.machines - 1
    upload = job.bandwidth
    download = job.download or job.bandwidth
    push_rate = min(upload, (job.first_bandwidth or download) / remote)
    pull_rate = min(download, (job.first_bandwidth or upload) / remote)
    connections = MAX_CONNECTIONS if job.latency >= FAR else 1

    def transfer(share: float, rate: float) -> float:
        way = Way("", "", size * share, trips=1, connections=connections)
        return way.round_seconds(replace(job, bandwidth=rate, download=None))

    shorter, longer = sorted([transfer(push.share, push_rate), transfer(pull.share, pull_rate)])
    coding = (push.gpu or push).encode + job.machines * push.decode + pull.encode + 2 * pull.decode
    computing = HANDLING * size * (coding + measure_merge())
    return max(UNDERUSE * longer + shorter / FAR_MESSAGES, computing) + 2 * job.latency


def launch_verdict(job: Job, name: str, push: Coding, pull: Coding) -> str:
    """Say how long such a round takes with the codec of this `name`, what limits it, the traffic and the gain."""
    way = Launched(name, push, pull)
    seconds = way.round_seconds(job)
    length = way.length(job)
    text = (
        f"With local steps and the codec {name}, workers compute {percent(job.step / way.seconds(job))} of the time. "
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


def percent(share: float) -> str:
    return f"{share:.0%}" if share >= 0.01 else "under 1%"
