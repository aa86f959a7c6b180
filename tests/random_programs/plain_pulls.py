"""Compares a run with lossless pulls with the same program's run with plain pulls."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from tests.random_programs import program as p
from tests.random_programs.checks import Run
from tests.random_programs.model import predict
from tests.random_programs.program import Program
from tests.random_programs.script import Options
from tests.random_programs.threads import run_in_threads


class ShortAnswer(NamedTuple):
    """The circumstances in which a pull has taken fewer bytes than a plain one.

    `store` is 'first', or 'joined' or 'resumed' for one that was created later.
    """

    codec: str
    has_optimizer: bool
    store: str


def with_plain_pulls(program: Program) -> Program:
    """Return the same program without lossless pulls, and without the rate limit, which would only cost time."""
    settings = {name: value for name, value in program.settings.items() if name != "rate_limit"}
    return replace(program, settings=settings | {"lossless_pulls": False})


def run_with_plain_pulls(run: Run) -> Run:
    """Run a program again, in threads."""
    program, folder = with_plain_pulls(run.program), run.folder / "plain-pulls"
    folder.mkdir()
    return Run(program, run_in_threads(program, folder, Options()), folder)


def short_answers(run: Run, plain: Run) -> Iterator[ShortAnswer]:
    """Yield an entry for each round, rank and key whose pull was short in `run`.

    A pull also takes few bytes if it fails, repeats an earlier one, or was prefetched, so such pulls are not counted.
    """
    expected = predict(run.program)
    stores = ["first"] * run.program.workers
    earlier: dict[int, dict[p.Key, tuple[int, int, int]]] = {}
    has_raised = False

    for number, (ranks, action) in enumerate(run.program.steps):
        has_raised |= any((number, rank) in expected.errors for rank in ranks)
        if isinstance(action, p.Join | p.Resume):
            for rank in ranks:
                stores[rank] = "joined" if isinstance(action, p.Join) else "resumed"
                earlier.pop(rank, None)
        if not isinstance(action, p.ReadStats):
            continue

        for rank in ranks:
            counts, stats = expected.counts[number, rank], run.logs[rank].stats[number]
            for key, (pushes, pulls, size) in stats.items():
                earlier_pushes, earlier_pulls, _ = earlier.get(rank, {}).get(key, (0, 0, 0))
                is_one_round = pushes - earlier_pushes == pulls - earlier_pulls == 1 and not has_raised
                is_short = size < run.program.keys[key].nbytes == plain.logs[rank].stats[number][key][2]
                if is_one_round and is_short and key in counts.codecs and key not in counts.predictable:
                    yield ShortAnswer(counts.codecs[key], counts.has_optimizer, stores[rank])
            earlier[rank] = stats
        has_raised = False
