"""Composes the messages about a job's automatic choices, and the warnings about slow workers and a worse model.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from kvstore.errors import listed_ranks
from kvstore.local_steps.auto_scale.messages import ScalingMessages, Shortfall, share_of_steps
from kvstore.local_steps.timing.auto_length_rule import JobLoad, LengthRule, RoundCosts
from kvstore.local_steps.timing.schedule import Schedule
from kvstore.local_steps.timing.speeds import Speeds, worth_of
from kvstore.wording import setting, settings

WARN_AFTER_SECONDS = 30.0
"""The training time before most warnings are given. A shorter job is only a trial."""
FEW_ROUNDS = 8
"""A run with fewer rounds than this gains little from more machines."""
LONG_ROUND = 20
"""The length, in steps, from which few rounds deserve a warning. A run with a few shorter rounds is only a trial."""
LONG_STANDBY = 8
"""The rounds on standby after which a worker says so. A shorter standby may end when the rounds become longer."""
STEADY_ROUNDS = 5
"""The rounds for which a choice must last to be worth pinning. The first choice rests on the slow first rounds."""
FAR_SLOWER = 2.5
"""The ratio of times from which a worker counts as slow. Workers that share the first machine's link differ by less."""


class Advisor:
    """Watches a worker's `Schedule`, and returns the text of each message or warning when it is due.

    Most methods return a text only once, and None otherwise. The caller logs it.
    """

    def __init__(self, schedule: Schedule) -> None:
        """Start with nothing reported."""
        self._schedule = schedule
        self._scaling = ScalingMessages()
        self._choices: deque[tuple[int, int]] = deque(maxlen=STEADY_ROUNDS)  # The last lengths and fragment counts.

        # Each message is given once, so these record which were given, and for which lengths or ranks.
        self._has_reported_pin = False
        self._reported_lengths: set[int] = set()
        self._has_reported_few_rounds = False
        self._has_reported_standby = False
        self._reported_links: set[int] = set()
        self._shortfall = Shortfall()
        self._has_reported_shortfall = False

    def after_round(self, workers: int, last_step: int | None) -> str | None:
        """Return the one warning that is due after a round of fragment 0, or None.

        It is about too few rounds, or about steps that fall short. `workers` is the current number of workers, and
        `last_step` is the step at which the run will end, if the script has said so.
        """
        self._count_steps()
        few_rounds = None if last_step is None else self.too_few_rounds(last_step, workers)
        return few_rounds or self._early_shortfall(last_step)

    def pinning_settings(self, is_last_chance: bool = False) -> str | None:
        """Return, once, a message with the settings that would fix the choices of "auto", to repeat the run exactly.

        Call this after each round of fragment 0. It returns None until the choices have been steady, unless
        `is_last_chance` is set.
        """
        schedule = self._schedule
        auto = self._schedule.auto
        given = schedule.config.settings
        if self._has_reported_pin or not schedule.is_timed:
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
        if replace(given, sync_every=length).outer.params["momentum"] != given.outer.params["momentum"]:
            pins["outer_momentum"] = 0  # A long fixed round would turn it on.

        return f"'auto' depends on timing. For later runs that equal each other bit for bit, set {settings(**pins)}"

    def scaling_message(self) -> str | None:
        """Return a description of the factors of `auto_scale` if they are new or have changed much.

        Otherwise, and without `auto_scale`, the result is None. Call it each step.
        """
        schedule = self._schedule
        config = schedule.config
        if not config.has_auto_scale:
            return None

        # A division that ends with this round is not worth reporting.
        parts = schedule.parts_at(schedule.steps) if schedule.auto.agreement.parts_after > 1 else 1
        own_step = config.script_step.divided(parts)
        return self._scaling.take(
            schedule.machines, config.obstacle, schedule.is_at_round, own_step, config.script_step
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
        if not self._schedule.config.length_adapts or not auto.costs:
            return None
        if self._schedule.time.training_seconds < WARN_AFTER_SECONDS:
            return None

        slow_workers = harmful_links(auto.rule, auto.costs)
        if slow_workers is None or slow_workers.length_without >= auto.agreement.length_after:
            return None

        ranks = sorted(set(slow_workers.ranks) - self._reported_links)
        self._reported_links.update(ranks)
        if not ranks or rank not in (speaker, *ranks):
            return None

        machine = "this machine" if rank in ranks else "that machine"
        return (
            f"the job is better off without worker {listed_ranks(ranks)}: its slow exchanges make all rounds "
            f"{auto.agreement.length_after} steps long in place of about {slow_workers.length_without}, which costs "
            f"more than its steps add. Give {machine} a faster link, stop other programs if its CPU is overloaded, or "
            "take it out of the job"
        )

    def too_few_rounds(self, steps: int, workers: int) -> str | None:
        """Return, once, a warning that a run of `steps` steps has too few rounds to gain from its workers.

        It is due if there are several workers, rounds of at least `LONG_ROUND` steps, and fewer than `FEW_ROUNDS` of
        them. With an adaptive length, it waits for `WARN_AFTER_SECONDS` of training.
        """
        length = self._schedule.grid.after
        has_few_rounds = min(length, steps) >= LONG_ROUND and steps < FEW_ROUNDS * length
        if self._has_reported_few_rounds or workers < 2 or not has_few_rounds:
            return None

        remedy = f"Use {setting('sync_every', 'auto')} or a smaller number, or train longer"
        if self._schedule.config.length_adapts:
            if self._schedule.time.training_seconds < WARN_AFTER_SECONDS:
                return None  # A tiny model's rounds have many steps on any link.
            remedy = "Train longer, or shorten the rounds by a faster link or fewer trained parameters, as with LoRA"

        self._has_reported_few_rounds = True
        return (
            f"this run has too few rounds for more machines to pay off: {workers} workers take {steps} steps each, and "
            f"synchronize only every {length}. {remedy}"
        )

    def _count_steps(self) -> None:
        """Compare this round's steps with one machine's, for the warning of `shortfall`.

        Only a job that ends after an amount of shared data is known to take fewer.
        """
        schedule = self._schedule
        if schedule.config.has_auto_scale and schedule.config.ends_by_data:
            share = share_of_steps(schedule.machines, schedule.parts_at(schedule.steps))
            self._shortfall.note_round(schedule.length, share)

    def shortfall(self, remaining_steps: int = 0) -> str | None:
        """Return a warning if the job takes far fewer steps than one machine would, or else None.

        This warning is returned on every call, not just once. It needs `auto_scale`, and `WARN_AFTER_SECONDS` of
        training.
        """
        schedule = self._schedule
        if not schedule.config.has_auto_scale or schedule.time.training_seconds < WARN_AFTER_SECONDS:
            return None
        return self._shortfall.describe(remaining_steps, schedule.config.obstacle)

    def _early_shortfall(self, last_step: int | None) -> str | None:
        """Return the warning of `shortfall` once, as soon as the remaining steps can no longer close the gap.

        A run whose end is unknown is assumed to continue for a few more rounds.
        """
        if self._has_reported_shortfall:
            return None

        schedule = self._schedule
        end = last_step or schedule.steps + 2 * FEW_ROUNDS * schedule.length
        text = self.shortfall(max(end - schedule.grid.next_start(schedule.steps), 0))
        self._has_reported_shortfall = text is not None
        return text

    def chosen_length(self, workers: int) -> str | None:
        """Return a message with the length that `sync_every="auto"` chose, or None if it is not news.

        The first choice for several workers is reported, and a later one if it differs threefold from every earlier
        one.
        """
        auto = self._schedule.auto
        if not self._schedule.config.length_adapts or workers < 2 or not auto.costs:
            return None

        length = auto.agreement.length_after
        if any(reported / 3 < length < 3 * reported for reported in self._reported_lengths):
            return None
        self._reported_lengths.add(length)

        fragments = auto.fragments_at(auto.agreement.pivot)
        split = f" in {fragments} fragments" if fragments > 1 else ""
        return f"sync_every='auto' chose rounds of {length} steps{split} from step {auto.agreement.pivot}"


class SlowLinks(NamedTuple):
    """The workers with slow exchanges, and the length, in steps, that rounds would have without them."""

    ranks: list[int]
    length_without: int


def harmful_links(rule: LengthRule, costs: Mapping[int, RoundCosts]) -> SlowLinks | None:
    """Return the workers whose slow exchanges cost the job more than their steps add, or None if there are none.

    The candidates are the workers whose uploads or transfers take at least `FAR_SLOWER` times as long as all others'.
    The result has the set without which the job's estimated speed-up is highest, and the length that rounds would then
    have.
    """
    # All workers get their results only as fast as the slowest one uploads. A slow download delays only its own.
    uploads = {rank: cost.upload for rank, cost in costs.items()}
    transfers = {rank: min(cost.transfer, cost.flight) for rank, cost in costs.items()}
    load = JobLoad.of(list(costs.values()))._replace(flight=max(transfers.values()))
    relative = Speeds.of([cost.speed or 1.0 for cost in costs.values()]).relative  # The speeds are 0 without `balance`.
    speeds = dict(zip(costs, relative, strict=True))

    # A job's worth is its estimated speed-up. The job with all its workers is the one to beat.
    shortest = rule.first().length_after
    best_worth = worth_of(sum(relative), rule.length_for(load) / shortest)
    best = None

    # Try leaving out the slowest one, two, or more workers, wherever the times have a wide gap.
    for times in uploads, transfers:
        ranks = sorted(times, key=times.__getitem__)
        for count in range(1, len(ranks)):
            kept = ranks[:count]
            slow = ranks[count:]
            kept_time = times[kept[-1]]
            slow_time = times[slow[0]]
            explains_the_flight = 2 * times[slow[-1]] >= load.flight
            if slow_time < FAR_SLOWER * kept_time or not explains_the_flight:
                continue

            # Without the slow workers, an exchange would take as long as that of the slowest one that is kept.
            length = rule.length_for(load._replace(flight=kept_time))
            worth = worth_of(sum(speeds[rank] for rank in kept), length / shortest)
            if worth > best_worth:
                best_worth = worth
                best = SlowLinks(sorted(slow), length)
    return best
