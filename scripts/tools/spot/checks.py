"""The invariants of a finished run. Each check yields a sentence for each violation."""

from __future__ import annotations

import math
import statistics
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field

from scripts.tools.spot.history import History, Process, Record
from scripts.tools.spot.plan import BATCH_SIZE, FAULTY, FINISH, LEARNING_RATE, MAX_WORKERS, SAMPLES, SYNC_EVERY, Plan

MAX_LOSS = 0.95
"""Of the untrained model's. LoRA, which leaves the embeddings and the head at random, gains the least."""
MEMORY_SECONDS = 120.0
"""A process is checked for growth if it was observed for so long."""
MAX_GROWTH_MB = 20.0


@dataclass
class Outcome:
    """What a run has left.

    Attributes:
        exit_codes: by machine, of those that were not taken away.
        models: by machine, the digest of the saved model and its loss as a share of the untrained model's.
        restarts: how often `launch` has restarted the whole job.
        memory: by process, the seconds of the run and the resident MB at that time.
    """

    plan: Plan
    history: History
    exit_codes: dict[int, int] = field(default_factory=dict)
    models: dict[int, tuple[str, float]] = field(default_factory=dict)
    restarts: int = 0
    memory: dict[str, list[tuple[float, float]]] = field(default_factory=dict)


def violations(outcome: Outcome) -> list[str]:
    checks = (_exits, _models, _samples, _equal_rates, _end_of_schedule, _faulty_workers, _memory)
    return [violation for check in checks for violation in check(outcome)]


def summary(outcome: Outcome) -> str:
    steps = counted_steps(outcome)
    spread = ", ".join(f"{count} x{times}" for times, count in sorted(Counter(_times_trained(steps)).items()))
    text = f"{outcome.history.step} steps; samples: {spread}; last learning rate {_last_rate(steps):.1%} of the first"
    for process, (seconds, before, after) in _growth(outcome).items():
        text += f"\n  {process}: {before:.0f} to {after:.0f} MB in {seconds:.0f} s"
    return text


def kept_steps(history: History) -> list[Record]:
    """Return all optimizer steps but the first of each joiner, whose update is discarded when it catches up."""
    kept = []
    for steps in history.steps_by_process():
        continues = len(steps) > 1 and steps[1].step == steps[0].step + 1
        kept += steps if continues else steps[1:]
    return kept


def counted_steps(outcome: Outcome) -> list[Record]:
    """Return `kept_steps` without those that a restart undid, and those that a lost worker has not sent."""
    kept, unsent = kept_steps(outcome.history), _first_unsent_steps(outcome)
    resumed_at = {run: min(one.step for one in kept if one.run == run) for run in {one.run for one in kept}}
    counted = []
    for one in kept:
        is_undone = any(run > one.run and step <= one.step for run, step in resumed_at.items())
        if not is_undone and one.step < unsent.get(one.process, math.inf):
            counted.append(one)
    return counted


def _first_unsent_steps(outcome: Outcome) -> dict[Process, int]:
    """Return, for each process that ended early, the first step after the last round that it has reached."""
    if outcome.plan.settings.get("balance"):  # any step may then have been the last of a round
        return {}
    finished = {record.process for record in outcome.history.records if record.kind == "finish"}
    # No step follows in which others could train on the samples of these machines.
    lost_at_end = {event.machine for event in outcome.plan.events if event.moment == FINISH}
    last_steps = [steps[-1] for steps in outcome.history.steps_by_process()]
    return {
        last.process: (last.step + 1) // SYNC_EVERY * SYNC_EVERY
        for last in last_steps
        if last.process not in finished and last.machine not in lost_at_end
    }


def _exits(outcome: Outcome) -> Iterator[str]:
    for machine, code in outcome.exit_codes.items():
        if code:
            yield f"machine {machine} exited with {code}"
    expected = sum(event.kind == "server" for event in outcome.plan.events)
    if outcome.restarts != expected:
        yield f"`launch` restarted the job {outcome.restarts} times, but lost {expected} servers"


def _models(outcome: Outcome) -> Iterator[str]:
    if len({digest for digest, _ in outcome.models.values()}) != 1:
        yield f"the machines did not save one model: {outcome.models}"
    for machine, (_, loss) in outcome.models.items():
        if not loss < MAX_LOSS:
            yield f"the model of machine {machine} has {loss:.2f} times the loss of the untrained one"


def _times_trained(steps: list[Record]) -> list[int]:
    counts = Counter(sample for one in steps for sample in one.samples)
    return [counts[sample] for sample in range(SAMPLES)]


def _samples(outcome: Outcome) -> Iterator[str]:
    plan, times = outcome.plan, _times_trained(counted_steps(outcome))
    if starved := sum(count < plan.epochs for count in times):
        yield f"{starved} samples were trained on fewer than {plan.epochs} times, one of them {min(times)} times"
    # The job ends at a round, and each event may cost a round. A late worker repeats its round too.
    samples_per_round = SYNC_EVERY * BATCH_SIZE * sum(sorted(max(size, 1) for size in plan.all_sizes)[-MAX_WORKERS:])
    allowed = (3 + len(plan.events)) * samples_per_round
    if (excess := sum(times) - plan.epochs * SAMPLES) > allowed:
        yield f"{excess} samples more than {plan.epochs} epochs were trained on; {allowed} are allowed"
    if max(times) > plan.epochs + 2 + len(plan.events) // 4:
        yield f"a sample was trained on {max(times)} times in {plan.epochs} epochs"


def _equal_rates(outcome: Outcome) -> Iterator[str]:
    """A step that is repeated after a restart may have another rate, because the membership stretches the schedule."""
    rates: defaultdict[tuple[int, int], set[tuple[int, float]]] = defaultdict(set)
    for one in kept_steps(outcome.history):
        rates[one.run, one.step].add((one.machine, one.rate))
    unequal = sorted(place for place, found in rates.items() if len({rate for _, rate in found}) > 1)
    if unequal:
        run, step = unequal[0]
        yield (
            f"the machines' learning rates differ in {len(unequal)} steps, first in step {step} of run {run}: "
            f"{sorted(rates[run, step])}"
        )


def _last_rate(steps: list[Record]) -> float:
    return max(steps, key=lambda one: one.step).rate / LEARNING_RATE


def _end_of_schedule(outcome: Outcome) -> Iterator[str]:
    """All scripts decay the rate linearly to 0. So it tells the share of the training that is left, at every step."""
    steps = sorted(counted_steps(outcome), key=lambda one: one.step)
    # The job learns of its progress in rounds, so the schedule may be off by what two of them train.
    if _last_rate(steps) > 2 * SYNC_EVERY / outcome.history.step:
        yield f"the last step has {_last_rate(steps):.1%} of the initial learning rate"
    total, trained = sum(len(one.samples) for one in steps), 0
    for one in steps:
        rate, left = one.rate / LEARNING_RATE, 1 - trained / total
        if abs(rate - left) > 0.1:
            yield f"step {one.step} has {rate:.0%} of the initial learning rate, with {left:.0%} of the training left"
            return
        trained += len(one.samples)


def _faulty_workers(outcome: Outcome) -> Iterator[str]:
    faulty = {event.machine for event in outcome.plan.events if event.kind in FAULTY}
    left_out = {record.machine for record in outcome.history.records if record.left_out}
    if left_out != faulty:
        yield f"machines {sorted(faulty)} were faulty, but rounds left out {sorted(left_out)}"


def _growth(outcome: Outcome) -> dict[str, tuple[float, float, float]]:
    """Return the seconds observed, and the median MB in the second and the last quarter. The first is a warm-up."""
    found = {}
    for process, samples in outcome.memory.items():
        seconds, sizes = samples[-1][0] - samples[0][0], [size for _, size in samples]
        if seconds >= MEMORY_SECONDS and (quarter := len(sizes) // 4):
            found[process] = (
                seconds,
                statistics.median(sizes[quarter : 2 * quarter]),
                statistics.median(sizes[-quarter:]),
            )
    return found


def _memory(outcome: Outcome) -> Iterator[str]:
    for process, (seconds, before, after) in _growth(outcome).items():
        if after > before + MAX_GROWTH_MB:
            yield f"{process} grew from {before:.0f} to {after:.0f} MB in {seconds:.0f} s"
