"""Soaks an elastic fine-tuning job with seeded events, and checks its invariants. It needs root, on Linux.

    python scripts/tools/soak.py 1-20                  # twenty runs
    python scripts/tools/soak.py 7 --minutes 30        # a long one, which also checks that memory does not grow
    python scripts/tools/soak.py 3 9 --loop trainer --show

A seed chooses the training loop, the settings of local steps, the machines' sizes, and the events with their moments.
It fixes their order and their places in the training, but not the timing of processes. `spot/plan.py` lists the events,
and `spot/checks.py` the invariants.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
import tempfile
from pathlib import Path

import click

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from scripts.tools.spot import checks, driver
from scripts.tools.spot.plan import LOOPS, Plan, plan_of


def parse_seeds(words: tuple[str, ...]) -> list[int]:
    seeds: list[int] = []
    for word in words:
        first, dash, last = word.partition("-")
        last = last if dash else first
        if not (first.isdecimal() and last.isdecimal() and int(first) <= int(last)):
            raise click.BadParameter(f"got {word!r}; allowed: a number, or a range such as 1-20", param_hint="SEEDS")
        seeds += range(int(first), int(last) + 1)
    return seeds


def soak(plan: Plan, folder: Path) -> list[str]:
    """Run a plan; return the violated invariants."""
    try:
        outcome = driver.run(plan, folder)
    except driver.RunError as error:
        return [str(error)]
    print(checks.summary(outcome))
    return checks.violations(outcome)


@click.command()
@click.argument("seeds", nargs=-1, required=True)
@click.option("--events", type=click.IntRange(1), default=6, show_default=True, help="Events during each training.")
@click.option(
    "--minutes", type=click.FloatRange(0), default=0.0, help="Train at least so long, with an event a minute."
)
@click.option("--loop", type=click.Choice(LOOPS), help="Use this loop, whatever the seed chooses.")
@click.option("--show", is_flag=True, help="Print the plans, and run nothing.")
def main(seeds: tuple[str, ...], events: int, minutes: float, loop: str | None, show: bool) -> None:
    """Run a job for each of the SEEDS; exit with 1 if one violates an invariant. The files of such a run are kept."""
    numbers, failed = parse_seeds(seeds), []
    if not show and os.geteuid():
        raise click.UsageError("only root can make the machines' namespaces")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the machines are removed
    for seed in numbers:
        plan = plan_of(seed, events, 60 * minutes, loop)
        print(f"seed {seed}: {plan}", flush=True)
        if show:
            print(*(f"  at {event.share:4.0%}: {event}" for event in plan.events), sep="\n")
            continue
        folder = Path(tempfile.mkdtemp(prefix=f"soak-{seed}-"))
        if violated := soak(plan, folder):
            print(f"seed {seed} FAILED, see {folder}:", *violated, sep="\n  ", flush=True)
            failed.append(seed)
        else:
            print(f"seed {seed} passed, with {len(plan.events)} events", flush=True)
            shutil.rmtree(folder)
    if failed:
        raise click.ClickException(f"{len(failed)} of {len(numbers)} seeds failed: {' '.join(map(str, failed))}")


if __name__ == "__main__":
    main()
