"""Predicts a job of `gradkv launch --local-steps`: its exchanges, the length of its rounds, and its traffic.

The job has `sync_every="auto"`, so its own rule chooses the rounds' length and their overlap with training.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from pathlib import Path

from kvstore.checkpoint.placement import MachinePlacement
from kvstore.compression.registry import codec_fields
from kvstore.distributed.session.lane import FAR_MESSAGES
from kvstore.local_steps.footprint import Footprint
from kvstore.local_steps.timing.agreement import Agreement
from kvstore.local_steps.timing.auto_length_rule import STALENESS_DIVISOR, LengthRule, RoundCosts, longest_delay
from kvstore.network.bandwidth import FAR_ROUND_TRIP_SECONDS
from kvstore.network.tunnel.stream import MAX_CONNECTIONS
from kvstore.server.measure.coding import HANDLING_FACTOR, CodecCost
from kvstore.server.measure.cpu_times import measure_merge
from kvstore.server.measure.every_step import EveryStepMethod
from kvstore.server.measure.job import PlannedJob, gigabytes_per_hour
from kvstore.server.measure.speedup import describe_speedup, speedup_range
from kvstore.values.throughput import SIMILAR_RATIO
from kvstore.wording import describe_size

DEFAULT_CODEC = "auto"
UNDERUSE = 1.2
"""The factor by which a round takes longer than its bytes need, since workers begin and end at different times."""
BLOCKED_PER_PARAMETER = 6e-9
"""Seconds per parameter for which a round blocks training, to copy the weights and AdamW's state."""


@dataclass(frozen=True)
class LocalStepsMethod:
    """The training method of local steps under `gradkv launch` with `sync_every="auto"`, for predictions.

    Attributes:
        codec: The codec setting, such as 'qsgd,bits=8'.
        push: The measured costs of its pushes.
        pull: The measured costs of its pulls.
    """

    codec: str
    push: CodecCost
    pull: CodecCost

    @property
    def name(self) -> str:
        """The method's name, as in 'local steps, auto'."""
        return f"local steps, {self.codec}"

    @property
    def title(self) -> str:
        """The name as users see it, which is the same as `name`."""
        return self.name

    @property
    def code(self) -> str:
        """The sentence that tells the user how to switch this method on.

        It names both `gradkv launch --local-steps` and `LocalSteps`, with `compression_params` unless the codec is the
        default.
        """
        option = "" if self.codec == DEFAULT_CODEC else f" --local-steps-option compression_params={self.codec}"
        argument = "" if self.codec == DEFAULT_CODEC else f", compression_params={codec_fields(self.codec)}"
        return (
            f"gradkv launch --local-steps{option} for a fine-tuning tool or a Trainer script, or gradkv launch with "
            f"LocalSteps(model, optimizer=optimizer, sync_every='auto'{argument}) in your own loop"
        )

    def round_seconds(self, job: PlannedJob) -> float:
        """Predict the seconds of an exchange of the whole model.

        It is `launched_round` with this codec's push and pull costs.
        """
        return launched_round(job, self.push, self.pull)

    def length(self, job: PlannedJob) -> int:
        """Predict the number of optimizer steps in a round.

        It is the length that the rule of `sync_every="auto"` chooses for the predicted time of an exchange.
        """
        return launched_length(job, self.round_seconds(job))

    def period(self, job: PlannedJob) -> float:
        """Predict the seconds from one round to the next: steps, copies, and the exchange that no delay hides."""
        exchange_seconds = self.round_seconds(job)
        step_seconds = job.part_seconds(job.parts)
        agreement = _agreement(job, exchange_seconds)

        # The delay hides a part of the exchange behind training, and more of it if the model is split into fragments.
        hidden_seconds = (
            (STALENESS_DIVISOR if agreement.split_at else 1) * longest_delay(agreement.length_after) * step_seconds
        )
        return (
            agreement.length_after * step_seconds
            + BLOCKED_PER_PARAMETER * job.elements
            + max(exchange_seconds - hidden_seconds, 0.0)
        )

    def seconds(self, job: PlannedJob) -> float:
        """Predict the mean seconds of one step of the script, with its whole accumulation and its share of a round.

        It is `period` divided by `length`, times the `job.parts` optimizer steps in one step of the script.
        """
        return self.period(job) / self.length(job) * job.parts

    def speedup(self, job: PlannedJob) -> float:
        """Estimate how many times sooner than one machine the job reaches a loss: the middle of `speedup_range`."""
        return sum(speedup_range(job.machines, self.length(job), job.parts, _efficiency(job))) / 2

    def traffic(self, job: PlannedJob) -> str:
        """Return the predicted data that the first machine sends, as text in gigabytes per hour.

        In each `period`, it sends one compressed pull of the model to every other machine.
        """
        return gigabytes_per_hour((job.machines - 1) * 4 * job.elements * self.pull.share, self.period(job))


def launched_round(job: PlannedJob, push: CodecCost, pull: CodecCost) -> float:
    """Predict the seconds of an exchange of local steps, where the first machine has a worker and all servers.

    A chunk's result is sent as soon as all workers have pushed that chunk, so the two directions and the computing
    overlap. The first result and the last push each take about a round trip more.
    """
    size = 4 * job.elements
    remote_machines = job.machines - 1
    upload = job.bandwidth
    download = job.download or job.bandwidth

    # The remote machines share the first machine's link.
    push_rate = min(upload, (job.first_bandwidth or download) / remote_machines)
    pull_rate = min(download, (job.first_bandwidth or upload) / remote_machines)
    connections = MAX_CONNECTIONS if job.latency >= FAR_ROUND_TRIP_SECONDS else 1

    def transfer(share: float, rate: float) -> float:
        """Predict the seconds to send `share` times the model's float32 size at `rate` bytes per second.

        It is the round time of an `EveryStepMethod` with one trip, on the job's link with this rate. So it includes the
        latency, TCP's window and TCP's delays.
        """
        way = EveryStepMethod("", "", size * share, trips=1, connections=connections)
        return way.round_seconds(replace(job, bandwidth=rate, download=None))

    # The slower direction decides, unless the first machine's computing takes longer still.
    shorter, longer = sorted([transfer(push.share, push_rate), transfer(pull.share, pull_rate)])
    coding_seconds = (push.gpu or push).encode + job.machines * push.decode + pull.encode + 2 * pull.decode
    computing = HANDLING_FACTOR * size * (coding_seconds + measure_merge())
    return max(UNDERUSE * longer + shorter / FAR_MESSAGES, computing) + 2 * job.latency


def launch_verdict(job: PlannedJob, name: str, push: CodecCost, pull: CodecCost) -> str:
    """Return the paragraphs of `gradkv plan` that predict local steps with the codec `name`.

    They give the utilization, the exchange's time, whether the first machine's link limits it, the round length and the
    traffic. For the default codec they also give the speed-up.
    """
    way = LocalStepsMethod(name, push, pull)
    seconds = way.round_seconds(job)
    length = way.length(job)
    text = (
        f"With local steps and the codec {name}, workers compute {percent(job.step / way.seconds(job))} of the time. "
        f"An exchange takes {seconds:.1f} s in the background, and all traffic crosses the first machine's link."
    )

    # Mention the first machine's link if a faster one would save more than a quarter of the exchange's time.
    enough = (job.machines - 1) * job.bandwidth
    faster = launched_round(replace(job, first_bandwidth=enough), push, pull)
    if faster < 0.75 * seconds:
        text += f" That link is the limit: with {enough * 8 / 1e6:g} Mbit/s there, an exchange takes {faster:.1f} s."

    # Multiplying by a condition leaves the clause out if it is false.
    whole = job.script_step
    unit = "samples" if job.batch_size > 1 else "batches"
    divided = f", each with {whole.divided(job.parts).units} of the {whole.units} {unit}" * (job.parts > 1)
    text += (
        f" sync_every='auto' chooses rounds of about {length} steps{divided}. Each joined machine then sends "
        f"{gigabytes_per_hour(4 * job.elements * push.share, way.period(job))}, and the first one {way.traffic(job)}."
    )
    if _agreement(job, seconds).split_at:
        text += " The model is sent in fragments, so its exchange may fill a whole round."

    # Compare the steps with the shortest ones that any number of machines could have.
    shortest = job.part_seconds(whole.units)
    if shortest > SIMILAR_RATIO * job.part_seconds(job.parts):
        is_at_floor = not math.isclose(shortest, job.step / whole.units)
        reason = f"a pass takes at least {job.floor:g} s (--floor)" if is_at_floor else "they cannot be divided further"
        text += f" More machines would not shorten the steps, because {reason}."

    if name != DEFAULT_CODEC:  # No other codec was timed, and error feedback turns the scaling off.
        return f"{text} The speed-up is estimated only for the default codec, {DEFAULT_CODEC}."
    return f"{text}\n\n{describe_speedup(job.machines, length, job.parts, _efficiency(job))}"


def describe_needs(job: PlannedJob) -> str:
    """Return a paragraph on the host memory and disk space that local steps with a checkpoint directory need.

    It gives the `Footprint` of the first machine and that of a joined one, for AdamW in float32.
    """
    # These are the placements of the first machine and of a joined one. An element has 4 bytes.
    places = (
        MachinePlacement(folder=Path()),
        MachinePlacement(servers=0, folder=Path(), has_joined=True, keeps_copy=True),
    )
    first, joined = (Footprint(round(job.elements), 4, place, has_fragments=True) for place in places)
    return (
        f"With a checkpoint directory and AdamW in float32, local steps need up to {describe_size(first.memory)} of "
        f"host memory and {describe_size(first.disk)} of disk space on the first machine, beyond the training itself. "
        f"A joined machine needs up to {describe_size(joined.memory)} and {describe_size(joined.disk)}."
    )


def launched_length(job: PlannedJob, exchange_seconds: float) -> int:
    """Predict the number of optimizer steps in a round, by the rule of `sync_every="auto"`."""
    return _agreement(job, exchange_seconds).length_after


def _agreement(job: PlannedJob, exchange_seconds: float) -> Agreement:
    """Apply the rule of `sync_every="auto"` to the job's predicted costs, and return its decision on the rounds."""
    rule = LengthRule(may_split=True, parts=job.parts)
    step_seconds = job.part_seconds(job.parts)
    costs = RoundCosts(
        flight=exchange_seconds / step_seconds,
        overhead=BLOCKED_PER_PARAMETER * job.elements / step_seconds,
        flight_seconds=exchange_seconds,
    )

    # The first agreement's pivot is 0, and a split at step 0 would read as no split, so move the pivot.
    first = rule.first()
    return rule.decide(replace(first, pivot=first.length_after), [costs])


def _efficiency(job: PlannedJob) -> float:
    """Return a machine's samples per second in divided steps, as a share of those in the script's whole steps."""
    return job.step / job.parts / job.part_seconds(job.parts)


def percent(share: float) -> str:
    """Format a fraction as a whole percentage, or as "under 1%"."""
    return f"{share:.0%}" if share >= 0.01 else "under 1%"
