"""Composes the hints and warnings about a job's rounds, scaling and slow workers.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import replace

from kvstore.errors import listed_ranks
from kvstore.local_steps.auto_scale.division import batches_per_step
from kvstore.local_steps.auto_scale.machine_count import MachineCounter
from kvstore.local_steps.auto_scale.shortfall import Shortfall, reach
from kvstore.local_steps.settings import Settings
from kvstore.local_steps.time_split import TimeSplit
from kvstore.local_steps.timing.auto_length_rule import STALENESS_DIVISOR, JobLoad
from kvstore.local_steps.timing.length_agreement import AgreementPiggyback
from kvstore.local_steps.timing.schedule import Schedule
from kvstore.local_steps.timing.slow_links import harmful_links
from kvstore.wording import setting, settings

HINT_SHARE = 0.1
"""The share of the time that rounds may take from training before the user gets a hint."""
HINT_AFTER_SECONDS = 30.0
"""The training time before most hints are given. Shorter jobs have little to gain from them."""
FEW_ROUNDS = 8
"""A run with fewer rounds than this gains little from more machines."""
LONG_ROUND = 20
"""The length, in steps, from which few rounds deserve a warning. A run with a few shorter rounds is only a trial."""
LONG_STANDBY = 8
"""The rounds on standby after which a worker says so. A shorter standby may end when the rounds become longer."""
STRAGGLER_SPEED = 0.7
"""The speed, relative to the fastest worker, up to which a worker counts as a straggler."""
STEADY_ROUNDS = 5
"""The rounds for which a choice must last to be worth pinning. The first choice rests on the slow first rounds."""


class Advisor:
    """Watches a worker's `Schedule`, and returns the text of each hint or warning when it is due.

    Most methods return a text only once, and None otherwise. The caller logs it.

    Attributes:
        last_step: The step at which the run will end, if the script has said so.
    """

    def __init__(self, schedule: Schedule, given: Settings) -> None:
        """Start with no hint given. `given` has the user's settings, from which the hints suggest changes."""
        self.last_step: int | None = None
        self._schedule = schedule
        self._given = given
        self._choices: deque[tuple[int, int]] = deque(maxlen=STEADY_ROUNDS)  # The last lengths and fragment counts.

        # Each hint is given once, so these record which were given, and for which lengths or ranks.
        self._has_reported_pin = self._has_reported_long_exchange = False
        self._hint = BlockingHint()
        self._reported_lengths: set[int] = set()
        self._has_reported_held = False
        self._has_reported_few_rounds = False
        self._has_reported_standby = False
        self._reported_links: set[int] = set()
        self._reported_cpus: set[int] = set()
        self._shortfall = Shortfall()
        self._has_reported_shortfall = False
        self._reported_limits: set[tuple[int, int]] = set()  # Ranks, with their batches per step.
        self._rounds_as_one = 0  # The consecutive rounds in which the job has counted as one machine.

    def after_round(self, workers: int) -> str | None:
        """Return the one warning that is due after a round of fragment 0, or None.

        It may be about a slow exchange, blocking rounds, too few rounds, a straggler, or steps that fall short.
        `workers` is the current number of workers.
        """
        schedule = self._schedule
        warning = None
        self._note_reach()

        # With a fixed round length, either the delay may be too short, or the lack of one may block training.
        if not schedule.length_adapts:
            if schedule.delay_adapts and schedule.max_delay:
                warning = self._long_exchange(schedule.auto)
            elif schedule.max_delay == 0 and schedule.length > 1:
                warning = self._hint.after_round(schedule.time)

        if warning is None and self.last_step is not None:
            warning = self.too_few_rounds(self.last_step, workers)
        return warning or self._held_by_straggler() or self._early_shortfall()

    def pinning_settings(self, is_last_chance: bool = False) -> str | None:
        """Return, once, a message with the settings that would fix the choices of "auto", to repeat the run exactly.

        Call this after each round of fragment 0. It returns None until the choices have been steady, unless
        `is_last_chance` is set.
        """
        schedule = self._schedule
        auto = self._schedule.auto
        given = self._given
        if self._has_reported_pin or not (schedule.length_adapts or (schedule.delay_adapts and schedule.max_delay)):
            return None

        # Wait until the job has made the same choice in `STEADY_ROUNDS` rounds. The pivot is the step from which it
        # applies.
        length = auto.agreement.length_after
        fragments = max(schedule.fragments, auto.fragments_at(auto.agreement.pivot))
        if auto.costs:
            self._choices.append((length, fragments))
        if not is_last_chance and self._choices.count((length, fragments)) < STEADY_ROUNDS:
            return None
        self._has_reported_pin = True

        # Collect the settings that reproduce these choices without measuring anything.
        pins: dict[str, object] = {"sync_every": length, "delay": schedule.delay_at(auto.agreement.pivot + length)}
        if fragments > 1:
            pins["fragments"] = fragments
        if given.balance:
            pins["balance"] = False
        if schedule.adaptive is not None and auto.accumulation > 1:
            pins["divide_accumulation"] = True
        elif schedule.auto_scale is not None and not schedule.auto_scale.obstacle:
            pins["auto_scale"] = "diversity" if schedule.adaptive else True
        elif replace(given, sync_every=length).outer.params["momentum"] != given.outer.params["momentum"]:
            pins["outer_momentum"] = 0  # A long fixed round would turn it on.

        return f"'auto' depends on timing, so runs can differ. To repeat a run bit for bit, set {settings(**pins)}"

    def scaling_message(self) -> str | None:
        """Return a description of the factors of `auto_scale` if they are new or have changed much.

        The text comes from `auto_scale.take_report`. Otherwise, and without `auto_scale`, the result is None.

        Call it each step.
        """
        schedule = self._schedule
        if schedule.auto_scale is None:
            return None

        accumulation = None
        if schedule.adaptive is not None:
            full_accumulation = schedule.adaptive.accumulation

            # A division that ends with this round is not worth reporting.
            parts = schedule.parts_at(schedule.steps) if schedule.auto.agreement.max_parts > 1 else 1
            accumulation = batches_per_step(full_accumulation, parts), full_accumulation

        return schedule.auto_scale.take_report(
            schedule.length, schedule.is_at_round, accumulation, schedule.auto.may_raise_gain
        )

    def division_obstacle(self) -> str | None:
        """Return a warning that names the workers that limit the division of the accumulation, if that is new.

        These are the workers with the fewest batches per step. If their batches suffice, the result is the warning of
        `_too_slow_to_divide` or None.

        Call this after a round.
        """
        accumulations = self._schedule.auto.accumulations
        auto_scale = self._schedule.auto_scale
        if auto_scale is None or not accumulations:
            return None

        # The smallest accumulation is no obstacle if all are equal, or if it still allows a part for each machine.
        fewest = min(accumulations.values())
        most = max(accumulations.values())
        if fewest == most or fewest >= max(round(auto_scale.machines), 2):
            return self._too_slow_to_divide(auto_scale, list(accumulations)) if fewest > 1 else None

        # Report each limiting worker once. A worker with a single batch may return, and end a division a second time.
        limits = {(rank, batches) for rank, batches in accumulations.items() if batches == fewest}
        is_news = fewest == 1 and auto_scale.has_reported_division
        if limits <= self._reported_limits and not is_news:
            return None
        self._reported_limits |= limits

        workers = f"worker {listed_ranks(sorted(rank for rank, _ in limits))}"
        remedy = "Use a smaller batch per device and more gradient accumulation there"
        if fewest > 1:
            return (
                f"the job divides its accumulation into at most {fewest} parts, because a step has only {fewest} "
                f"batches on {workers}. {remedy}"
            )

        auto_scale.has_reported_division = False
        return (
            f"the job cannot divide its accumulation of {most} batches, so added machines gain less: on {workers}, a "
            f"step has only one batch, or the division is off. {remedy}, with the other machines' settings"
        )

    def _too_slow_to_divide(self, auto_scale: MachineCounter, ranks: list[int]) -> str | None:
        """Return, once, a warning that the other workers are too slow for the job to divide its accumulation.

        The job must have counted as one machine for `STEADY_ROUNDS` rounds, since a new joiner has few steps too.
        """
        if self._rounds_as_one == STEADY_ROUNDS:
            return None

        counts_as_one = len(ranks) > 1 and round(auto_scale.machines) == 1
        self._rounds_as_one = self._rounds_as_one + 1 if counts_as_one else 0
        if self._rounds_as_one < STEADY_ROUNDS:
            return None

        auto_scale.has_reported_division = False

        # Name all workers but the one that took the most steps.
        ranks.remove(max(ranks, key=lambda rank: int(auto_scale.result[rank, 0])))
        return (
            f"the job cannot divide its accumulation: the steps of worker {listed_ranks(ranks)} add only "
            f"{100 * (auto_scale.machines - 1):.0f} % to those of the fastest machine, and the division needs 50 %"
        )

    def standby_warning(self, rank: int) -> str | None:
        """Return, once, a warning that this worker is on standby, and has been for `LONG_STANDBY` rounds or more.

        Otherwise return None. `rank` only names the worker in the text.
        """
        balancer = self._schedule.balancer
        if self._has_reported_standby or balancer is None or balancer.standby_rounds < LONG_STANDBY:
            return None
        if self._schedule.own_steps:
            return None

        self._has_reported_standby = True
        return (
            f"worker {rank} is on standby: at {100 * balancer.relative_speed:.2g} % of the fastest machine's speed, "
            f"its steps would delay the job's rounds of {self._schedule.length} steps. It keeps the current model, and "
            "trains again if faster machines leave"
        )

    def slow_link_warning(self, rank: int, speaker: int) -> str | None:
        """Return, once, a warning that a worker's slow link or overloaded CPU makes all rounds longer.

        Only the slow worker itself and the rank `speaker`, which logs for the job, get the text. `rank` is the
        caller's.
        """
        auto = self._schedule.auto
        if not self._schedule.length_adapts or not auto.costs:
            return None
        if self._schedule.time.training_seconds < HINT_AFTER_SECONDS:
            return None

        slow_workers = harmful_links(auto.rule, auto.costs)
        if slow_workers is None or slow_workers.length_without >= auto.agreement.length_after:
            return None

        # A worker that was named for its CPU may still be named for its link, but not the other way round.
        is_link = not self._reported_links.issuperset(slow_workers.link_bound)
        ranks = (
            slow_workers.link_bound
            if is_link
            else sorted(set(slow_workers.ranks) - self._reported_links - self._reported_cpus)
        )
        (self._reported_links if is_link else self._reported_cpus).update(ranks)
        if not ranks or rank not in (speaker, *ranks):
            return None

        machine = "this machine" if rank in ranks else "that machine"
        harm = (
            f"makes all rounds {auto.agreement.length_after} steps long in place of about {slow_workers.length_without}"
        )
        if is_link:
            return (
                f"the job is better off without worker {listed_ranks(ranks)}: a slow link there {harm}, which costs "
                f"more than its steps add. Take {machine} out of the job, or give it a faster link"
            )
        return (
            f"worker {listed_ranks(ranks)} {harm}: its exchanges take much longer than its link's peak speed explains, "
            f"so its CPU is probably overloaded. Stop other programs on {machine}, or lower OMP_NUM_THREADS there"
        )

    def too_few_rounds(self, steps: int, workers: int) -> str | None:
        """Return, once, a warning that a run of `steps` steps has too few rounds to gain from its workers.

        It is due if there are several workers, rounds of at least `LONG_ROUND` steps, and fewer than `FEW_ROUNDS` of
        them. With an adaptive length, it waits for `HINT_AFTER_SECONDS` of training.
        """
        length = self._schedule.grid.after
        has_few_rounds = min(length, steps) >= LONG_ROUND and steps < FEW_ROUNDS * length
        if self._has_reported_few_rounds or workers < 2 or not has_few_rounds:
            return None

        remedy = f"Use {setting('sync_every', 'auto')} or a smaller number, or train longer"
        if self._schedule.length_adapts:
            if self._schedule.time.training_seconds < HINT_AFTER_SECONDS:
                return None  # A tiny model's rounds have many steps on any link.
            remedy = "Train longer, or shorten the rounds by a faster link or fewer trained parameters, as with LoRA"

        self._has_reported_few_rounds = True
        return (
            f"this run has too few rounds for more machines to pay off: {workers} workers take {steps} steps each, and "
            f"synchronize only every {length}. {remedy}"
        )

    def _held_by_straggler(self) -> str | None:
        """Return, once, a hint to set `balance=True`, if the job waits for a slow worker that may not skip steps.

        That worker's relative speed must be at most `STRAGGLER_SPEED`, and training must have run for a while.
        """
        balancer = self._schedule.balancer
        if self._has_reported_held or balancer is None or balancer.held_speeds is None:
            return None

        slowest = min(balancer.held_speeds.present)
        if slowest > STRAGGLER_SPEED or self._schedule.time.training_seconds < HINT_AFTER_SECONDS * slowest:
            return None

        self._has_reported_held = True
        return (
            f"the job waits for worker {balancer.held_speeds.relative.index(slowest)}, which has {100 * slowest:.0f} % "
            f"of the fastest machine's speed. With {setting('balance', True)} it takes fewer steps, and its step count "
            "skips values. If the script acts at the multiples of a number, pass that to local.add_interval"
        )

    def _note_reach(self) -> None:
        """Record how far this round moves the weights compared with one machine, for the warning of `shortfall`."""
        schedule = self._schedule
        adaptive = self._schedule.adaptive
        if schedule.auto_scale is not None:
            machines = schedule.auto_scale.machines
            parts = schedule.parts_at(schedule.steps)

            # A job that does not measure the diversity assumes orthogonal updates.
            diversity = machines if adaptive is None else adaptive.agreement.diversity
            self._shortfall.note_round(schedule.length, reach(schedule.scaling, machines, parts, diversity))

    def shortfall(self, remaining_steps: int = 0) -> str | None:
        """Return a warning if the job cannot compensate for taking fewer steps than one machine would, or else None.

        This warning is returned on every call, not just once. It needs `auto_scale`, and `HINT_AFTER_SECONDS` of
        training.
        """
        schedule = self._schedule
        if schedule.auto_scale is None or schedule.time.training_seconds < HINT_AFTER_SECONDS:
            return None
        return self._shortfall.describe(remaining_steps, schedule.auto_scale.obstacle)

    def _early_shortfall(self) -> str | None:
        """Return the warning of `shortfall` once, as soon as the remaining steps can no longer close the gap.

        A run whose end is unknown is assumed to continue for a few more rounds.
        """
        if self._has_reported_shortfall:
            return None

        schedule = self._schedule
        end = self.last_step or schedule.steps + 2 * FEW_ROUNDS * schedule.length
        text = self.shortfall(max(end - schedule.grid.next_start(schedule.steps), 0))
        self._has_reported_shortfall = text is not None
        return text

    def _long_exchange(self, auto: AgreementPiggyback) -> str | None:
        """Return, once, a warning that exchanges outlast the delay that a fixed `sync_every` allows.

        It is due only if the exchange of every worker is longer than the maximum delay, and no split of the model is
        coming.
        """
        flights = [math.ceil(cost.flight) for cost in auto.costs.values()]
        delay = self._schedule.max_delay
        will_split = auto.agreement.split_at > auto.job_step

        # A straggler makes the others' rounds long, but not its own. A slow link makes all of them long.
        if self._has_reported_long_exchange or will_split or min(flights, default=0) <= delay:
            return None

        self._has_reported_long_exchange = True
        return (
            f"a round takes as long as {max(flights)} steps, and delay='auto' overlaps at most {delay} of them "
            f"with training, a third of sync_every={auto.agreement.length_after}. Training waits for the rest: "
            f"{setting('sync_every', STALENESS_DIVISOR * max(flights))} or more would hide the rounds"
        )

    def chosen_length(self, workers: int) -> str | None:
        """Return a message with the length that `sync_every="auto"` chose and the reason, or None if it is not news.

        The first choice for several workers is reported, and a later one if it differs threefold from every earlier
        one.
        """
        auto = self._schedule.auto
        if not self._schedule.length_adapts or workers < 2 or not auto.costs:
            return None

        length = auto.agreement.length_after
        if any(reported / 3 < length < 3 * reported for reported in self._reported_lengths):
            return None
        self._reported_lengths.add(length)

        fastest = min(auto.costs.values())
        load = JobLoad.of(list(auto.costs.values()))
        fragments = auto.fragments_at(auto.agreement.pivot)
        split = f" in {fragments} fragments" if fragments > 1 else ""

        # Name the cost that determines the length: the exchange, unless the CPU or a straggler needs longer.
        reason = f"an exchange takes {fastest.flight_seconds:.2f} s"
        if auto.rule.is_cpu_bound(load):
            reason = f"their CPU work takes {load.overhead + load.background:.1f} steps"
        if auto.has_straggler and auto.rule.is_too_long(length, load):
            reason = "a slower machine needs that long"
        return f"sync_every='auto' chose rounds of {length} steps{split} from step {auto.agreement.pivot}: {reason}"


class BlockingHint:
    """Recommends `delay="auto"`, once, to a job without a delay."""

    def __init__(self) -> None:
        """Start with no rounds counted, and with the hint not given."""
        self._after_first_round: tuple[float, float] | None = None  # The training and blocked seconds at that time.
        self._rounds = 0
        self._is_given = False

    def after_round(self, time: TimeSplit) -> str | None:
        """Return the hint once rounds have blocked training for over `HINT_SHARE` of the time, and otherwise None.

        The first round is left out. The hint needs two more rounds and `HINT_AFTER_SECONDS`, and is never repeated.
        """
        # Leave out the first round, which also waits for workers that started later.
        if self._after_first_round is None:
            self._after_first_round = time.training_seconds, time.blocked_seconds
            return None

        self._rounds += 1
        training = time.training_seconds - self._after_first_round[0]
        blocked = time.blocked_seconds - self._after_first_round[1]
        total = training + blocked
        if self._is_given or self._rounds < 2 or total < HINT_AFTER_SECONDS or blocked <= HINT_SHARE * total:
            return None

        self._is_given = True
        return (
            f"rounds have blocked training for {100 * blocked / total:.0f} % of the time: {setting('delay', 'auto')} "
            f"overlaps them with training. If they wait for a slower worker, use {setting('balance', True)}"
        )
