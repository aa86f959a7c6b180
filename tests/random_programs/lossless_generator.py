"""Draws programs whose pulls are lossless, from seeds of their own.

A program has one main codec. Between its random episodes, which may switch to any other, it returns to that codec for a
few *calm* rounds, in which all ranks push and pull all keys. Those give short answers a chance after each disturbance.
"""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any, NamedTuple

from tests.random_programs import program as p
from tests.random_programs import third_party
from tests.random_programs.generator import (
    CHECKPOINT_EVERY,
    MODELLED_CODECS,
    OPTIMIZERS,
    OTHER_CODECS,
    Kind,
    Writer,
    draw_job,
)
from tests.random_programs.program import Program

MAIN_CODECS: list[dict[str, Any]] = [
    {"type": "qsgd", "bits": 4},
    {"type": "ef21", "ratio": 0.05},
    {"type": "powersgd"},
    {"type": "topk", "ratio": 0.05},
    {"type": third_party.NAME, "levels": 50, "seed": 3},
    {"type": "randomk", "ratio": 0.05},
    {"type": "dgc", "ratio": 0.02, "stage_rounds": 2},
    *(
        {"type": name}
        for name in (
            "2bit", "1bit", "balanced", "eden", "drive", "terngrad", "natural", "int8", "fp8", "fp16", "bf16",
            "sparseloco", "topsum",
        )
    ),
]  # fmt: skip
WHOLE_KEY_CODECS = {"powersgd", "topsum"}
"""These have to be set before the keys are created, so only the programs that start with one can switch to it."""
FURTHER_CODECS = [
    {"type": "topk", "value_dtype": "float16", "warmup_rounds": 3},
    {"type": "randomk", "unbiased": True},
    {"type": "qsgd", "levels": 1, "norm": "l2"},
]
MOST_WORKERS = {"topsum": 1, "fp16": 2, "bf16": 2}
"""`topsum` allows no more. With the others, the pushes of two further workers are as long as the plain values."""
NOT_ELASTIC = {"topsum", "ef21"}
"""A job whose workers may come and go refuses these."""


class Variant(NamedTuple):
    """`is_measured`: workers choose the form of a pull by measured times, and not by its size alone.

    `is_brief`: the program has at most three workers and one disturbance, so that CI can run one for each codec.
    """

    kind: Kind
    is_measured: bool = False
    is_brief: bool = False


VARIANTS = [
    Variant("elastic", is_brief=True),
    Variant("resumed", is_brief=True),
    *(Variant(kind, is_measured) for is_measured in (True, False) for kind in ("fixed", "elastic", "resumed")),
]
BRIEF_SEEDS = range(2 * len(MAIN_CODECS))
SMALL_KEYS = 10
ROUNDS_UNTIL_NEXT_COPY = 17
"""A worker that has missed a round fetches the optimizer's state again only after this many pulls."""


def generate_lossless(seed: int) -> Program:
    """Return the program of a seed. Consecutive seeds go through all main codecs, and then on to the next variant."""
    lap, position = divmod(seed, len(MAIN_CODECS))
    codec, (kind, is_measured, is_brief) = MAIN_CODECS[position], VARIANTS[lap % len(VARIANTS)]
    rng = random.Random(f"lossless {seed}")
    workers = min(rng.randint(2, 3 if is_brief else 4), MOST_WORKERS.get(codec["type"], 4))
    job = draw_job(rng, seed, workers)

    # At the lower rate, in MB/s, decoding takes about as long as it saves, so the choice changes from pull to pull.
    settings = {"rate_limit": rng.choice([20, 100_000])} if is_measured else {"timings": '{"step": 1}'}
    keys = {key: spec for key, spec in job.keys.items() if spec.number < SMALL_KEYS or spec.size > p.CHUNK_ELEMENTS}
    job = replace(job, settings=job.settings | {"rate_limit": 100_000} | settings, keys=keys)

    writer = _LosslessWriter(rng, job, codec, is_brief)
    if kind == "elastic" and codec["type"] not in NOT_ELASTIC:
        writer.write_elastic()
    elif kind == "resumed":
        writer.write_resumed()
    else:
        writer.write_fixed()
    return writer.program


class _LosslessWriter(Writer):
    def __init__(self, rng: random.Random, program: Program, codec: dict[str, Any], is_brief: bool) -> None:
        others = [other for other in MAIN_CODECS if other["type"] not in WHOLE_KEY_CODECS]
        super().__init__(rng, program, [*others, *FURTHER_CODECS, *MODELLED_CODECS, *OTHER_CODECS])
        self.main_compression = self.compression = p.SetCompression(codec)
        self.is_brief = is_brief

    def write_fixed(self) -> None:
        self.repeat_start(self.ranks)
        self.calm_rounds()
        self.disturbances(3)
        self.set_optimizer()
        self.calm_rounds()
        self.disturbances(4)
        self.finish()

    def write_resumed(self) -> None:
        self.program.settings["checkpoint_every"] = CHECKPOINT_EVERY
        self.optimizer = self.rng.choice(OPTIMIZERS)
        self.repeat_start(self.ranks)
        self.resume()
        self.calm_rounds()
        self.disturbances(3)
        self.finish()

    def write_elastic(self) -> None:
        workers = self.program.workers
        self.codecs = [codec for codec in self.codecs if codec["type"] not in NOT_ELASTIC]
        self.ranks = self.ranks[: self.rng.randint(2, workers)]
        self.program.settings |= {"min_workers": 1, "max_workers": workers, "initial_workers": len(self.ranks)}
        self.repeat_start(self.ranks)
        self.calm_rounds()
        self.disturbances(2)
        if self.rng.random() < 0.5:
            self.set_optimizer()
            self.calm_rounds()

        for joins in (True, False) if len(self.ranks) < workers else (False, True):
            if joins:
                self.join(min(set(range(workers)) - set(self.ranks)))
            else:
                self.lose(self.rng.choice(self.ranks[1:]))
            self.calm_rounds(1)
            if not self.is_brief:
                self.calm_rounds()
                self.rng.choice([self.skipped_pull, self.disagreeing_round, self.pushed_twice])()
        self.full_round()
        self.add(p.Meet())

    def disturbances(self, count: int) -> None:
        """Append events after which a worker's copy of a key is out of date, each followed by calm rounds."""
        events = [self.skipped_pull, self.set_value, self.load, self.non_finite_round, self.other_codec]
        if not self.is_brief:
            events += [lambda: self.episodes(2)] * 2
        for event in self.rng.sample(events, 1 if self.is_brief else count):
            event()
            if self.compression != self.main_compression:
                self.compression = self.main_compression
                self.add(self.compression)
            is_long = self.optimizer is not None and not self.is_brief and self.rng.random() < 0.15
            self.calm_rounds(ROUNDS_UNTIL_NEXT_COPY if is_long else 2)

    def calm_rounds(self, count: int = 2) -> None:
        calls = {rank: self.exchange(self.keys) for rank in self.ranks}
        for _ in range(count):
            self.round(calls)

    def skipped_pull(self) -> None:
        calls = {rank: self.exchange(self.keys) for rank in self.ranks}
        self.round(calls | {self.rng.choice(self.ranks): [self.call("push", self.keys)]})

    def other_codec(self) -> None:
        self.set_compression()
        self.calm_rounds(3)
