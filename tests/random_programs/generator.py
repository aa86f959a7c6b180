"""Draws a program from a seed.

No program can deadlock. A round has phases, and each key is *due* in one of them. A rank pushes a key in that phase or
before, and blocks only after its last push of a phase, for keys that are due by then.

No read depends on timing. A key's next round cannot complete without the reader's own push, and whatever else changes a
value is ordered with the reads by a barrier or by another key's round.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Literal

from tests.random_programs import program as p
from tests.random_programs.program import Call, Key, KeySpec, Program

Kind = Literal["fixed", "elastic", "resumed"]

MODELLED_CODECS = [
    {"type": "2bit", "threshold": 0.5},
    {"type": "2bit", "threshold": 0.375},
    {"type": "2bit", "threshold": 1.0, "min_elements": 100},
]
"""The model computes the results of these."""
OTHER_CODECS = [
    {"type": "auto"},
    {"type": "2bit"},
    {"type": "2bit", "threshold": 0.3, "pull": "int8"},
    {"type": "2bit", "momentum": 0.5},
    {"type": "qsgd", "bits": 4, "pull": "auto"},
    {"type": "topk", "ratio": 0.1},
    {"type": "fp16", "pull": "fp16"},
    {"type": "1bit"},
]
OPTIMIZERS = [
    p.SetOptimizer("sgd", {"learning_rate": 0.1}),
    p.SetOptimizer("sgd", {"learning_rate": 0.05, "momentum": 0.9}),
    p.SetOptimizer("adam", {"learning_rate": 0.01}),
]
CHECKPOINT_EVERY = 3


def generate(seed: int, kind: Kind | None = None) -> Program:
    """Return the program of a seed. Of six seeds in a row, one is elastic and one resumes, unless `kind` is given."""
    kind = kind or ("fixed", "fixed", "elastic", "fixed", "resumed", "fixed")[seed % 6]
    rng = random.Random(seed)
    codecs = MODELLED_CODECS + (OTHER_CODECS if rng.random() < 0.35 else [])
    writer = Writer(rng, draw_job(rng, seed, workers=rng.randint(2, 4)), codecs)
    {"fixed": writer.write_fixed, "elastic": writer.write_elastic, "resumed": writer.write_resumed}[kind]()
    return writer.program


def generate_for_codec(seed: int, codec: dict[str, Any], has_optimizer: bool) -> Program:
    """Return a short program in which one codec meets each kind of round."""
    rng = random.Random(f"{seed} {codec}")
    workers = 1 if codec["type"] == "topsum" else rng.randint(2, 3)
    writer = Writer(rng, draw_job(rng, seed, workers), [codec])
    writer.write_for_codec(codec, has_optimizer)
    return writer.program


def draw_job(rng: random.Random, seed: int, workers: int) -> Program:
    """Return a program without steps."""
    settings: dict[str, Any] = {"chunk_elements": p.CHUNK_ELEMENTS}
    if rng.random() < 0.3:
        settings["rate_limit"] = 100_000  # slows nothing down, but turns on lossless pulls
    if rng.random() < 0.25:
        settings |= {"message_bytes": 65_536, "credit_bytes": 131_072, "queue_bytes": 262_144}
    return Program(seed, workers, rng.choice([1, 1, 2, 2, 3]), rng.random() < 0.3, settings, _draw_keys(rng))


def _draw_keys(rng: random.Random) -> dict[Key, KeySpec]:
    """Return many small keys and a few of several chunks. The first is a float32 matrix that every codec compresses."""
    shapes: list[tuple[int, ...]] = []
    for _ in range(rng.randint(20, 48)):
        vector = (rng.choice([rng.randint(2, 40), rng.randint(2, 400), rng.randint(2, 3000), 16 * rng.randint(1, 64)]),)
        matrix = (rng.randint(1, 54), rng.randint(2, 54))
        rare = rng.choice([(), (1,), (0,), (3, 4, 5), (p.CHUNK_ELEMENTS,)])
        shapes.append(rng.choices([vector, matrix, rare], [6, 3, 1.5])[0])
    shapes += rng.sample([(9001,), (130, 100), (5000,), (2, p.CHUNK_ELEMENTS)], rng.randint(1, 2))
    rng.shuffle(shapes)

    naming = rng.choice(["int", "str", "str", "mixed"])
    keys: dict[Key, KeySpec] = {}
    for number, shape in enumerate([(40, 33), *shapes]):
        dtype = rng.choices(["float32", "float16", "float64", "int32", "int64"], [30, 2, 2, 1, 1])[0]
        dtype = dtype if number else "float32"
        suffix = "count" if dtype.startswith("int") else "weight" if len(shape) > 1 else "bias"
        is_int = naming == "int" or (naming == "mixed" and rng.random() < 0.5)
        keys[number if is_int else f"{number}.{suffix}"] = KeySpec(number, shape, dtype)
    return keys


class Writer:
    """Appends steps to a program."""

    def __init__(self, rng: random.Random, program: Program, codecs: list[dict[str, Any]]) -> None:
        self.rng = rng
        self.program = program
        self.codecs = codecs
        self.keys = list(program.keys)
        self.ranks = list(range(program.settings.get("initial_workers", program.workers)))
        self.rounds: Counter[Key] = Counter()
        self.compression: p.SetCompression | None = None
        self.optimizer: p.SetOptimizer | None = None
        self.saves: list[str] = []

        # As in a training loop, most rounds repeat one of a few lists of keys.
        half = len(self.keys) // 2
        self.usual_lists = [self.keys, self.keys, self.keys[:half], self.keys[half:], self.subset(self.keys, 0.7)]

    # --- whole programs -----------------------------------------------------------------------------------------------

    def write_fixed(self) -> None:
        self.start()
        self.episodes(self.rng.randint(10, 14))
        self.finish()

    def write_resumed(self) -> None:
        self.program.settings["checkpoint_every"] = CHECKPOINT_EVERY
        self.start()
        if self.optimizer is None:  # servers that hold only sums write no checkpoints
            self.set_optimizer()
        self.resume()
        self.episodes(5)
        self.finish()

    def resume(self) -> None:
        """Run a job's first rounds until it has a periodic checkpoint, and start another job from that."""
        # Each of these rounds pushes and pulls all keys, so the checkpoint's moment is the same for all ranks.
        for number in range(CHECKPOINT_EVERY + self.rng.randint(1, 2)):
            if number == CHECKPOINT_EVERY:
                self.add(p.PeriodicCheckpoint())
            self.full_round()
        self.add(p.AwaitCheckpoint())

        self.add(p.Resume(servers=self.rng.randint(1, 3)))
        self.repeat_start(self.ranks)

    def write_elastic(self) -> None:
        workers = self.program.workers
        self.ranks = self.ranks[: self.rng.randint(2, workers)]
        self.program.settings |= {"min_workers": 1, "max_workers": workers, "initial_workers": len(self.ranks)}
        self.start()
        self.episodes(3)

        # A rank that has joined late takes part in no collective call, so only rounds follow.
        for _ in range(3):
            vacant = [rank for rank in range(workers) if rank not in self.ranks]
            if vacant and (len(self.ranks) == 1 or self.rng.random() < 0.6):
                self.join(vacant[0])
            else:
                self.lose(self.rng.choice(self.ranks[1:]))
            for _ in range(2):
                self.rng.choice([self.agreeing_rounds, self.disagreeing_round, self.nearly_agreeing_rounds])()
        self.full_round()
        self.add(p.Meet())

    def write_for_codec(self, codec: dict[str, Any], has_optimizer: bool) -> None:
        self.compression = p.SetCompression(codec)
        self.optimizer = self.rng.choice(OPTIMIZERS[1:]) if has_optimizer else None
        self.repeat_start(self.ranks)
        self.nearly_agreeing_rounds()
        self.disagreeing_round()
        self.save()
        self.non_finite_round()
        self.pushed_twice()
        self.set_value()
        self.full_round()
        self.save()
        self.add(p.Barrier())
        self.add(p.ClearCompression(flush=True))
        self.full_round()
        self.finish()

    def start(self) -> None:
        self.add(p.Init())
        if self.rng.random() < 0.55:
            self.set_optimizer()
        if self.rng.random() < 0.6:
            self.set_compression()

    def repeat_start(self, ranks: Sequence[int]) -> None:
        """Create the keys with the current settings. Codecs of whole keys have to be set first."""
        for action in self.compression, p.Init(), self.optimizer:
            if action is not None:
                self.add(action, ranks)

    def finish(self) -> None:
        for rank in self.ranks:
            self.add(Call("pull", tuple(self.keys)), [rank])
        self.add(p.ReadStats())
        self.add(p.Save("final"))

    def episodes(self, count: int) -> None:
        rounds = {
            self.agreeing_rounds: 4,
            self.nearly_agreeing_rounds: 4,
            self.disagreeing_round: 4,
            self.loops_over_keys: 1.5,
            self.pushed_twice: 1.5,
            self.non_finite_round: 2,
            self.signalled_set_value: 1,
        }
        events = {
            self.set_compression: 3,
            self.clear_compression: 1,
            self.set_optimizer: 0.7,
            self.set_learning_rate: 1.5,
            self.set_value: 2,
            self.broadcast: 1.5,
            self.save: 1,
            self.load: 1.5,
            lambda: self.add(p.Barrier()): 1,
        }
        for _ in range(count):
            self.rng.choices(list(rounds), list(rounds.values()))[0]()
            if self.rng.random() < 0.6:
                self.rng.choices(list(events), list(events.values()))[0]()

    # --- rounds -------------------------------------------------------------------------------------------------------

    def agreeing_rounds(self) -> None:
        """All ranks pass the same list in several rounds, each in a spelling of its own."""
        keys = self.rng.choice(self.usual_lists)
        calls = {rank: self.exchange(keys) for rank in self.ranks}
        for _ in range(self.rng.randint(2, 4)):
            self.round(calls)

    def nearly_agreeing_rounds(self) -> None:
        """Between rounds with the same list, one rank departs from it a little."""
        keys = self.rng.choice(self.usual_lists)
        calls = {rank: self.exchange(keys) for rank in self.ranks}
        cut = self.rng.randrange(1, len(keys))
        odd_key = keys[cut]
        others = keys[:cut] + keys[cut + 1 :]
        departures = [
            self.exchange(keys[::-1]),
            self.exchange([*others, odd_key]),
            [self.call("push", keys[:cut]), self.call("push", keys[cut:]), self.call("pull", keys)],
            [self.call("push", [odd_key]), *self.exchange(others)],
            [self.call("push", keys), self.call("pull", self.subset(keys, 0.5))],
            [self.call("push", keys)],
        ]
        self.round(calls)
        self.round(calls)
        self.round(calls | {self.rng.choice(self.ranks): self.rng.choice(departures)})
        self.round(calls)
        self.round(calls)

    def disagreeing_round(self, keys: Sequence[Key] | None = None, pulls_all: bool = False) -> None:
        """Each rank has its own subsets, groups and order. Some push keys long before the others do."""
        keys = keys or self.rng.choice([*self.usual_lists, self.subset(self.keys, 0.5)])
        phases = self.rng.randint(1, 3)
        due = {key: self.rng.randrange(phases) for key in keys}
        calls: dict[int, list[p.Action]] = {}
        for rank in self.ranks:
            calls[rank] = []
            earliness = self.rng.choice([0, 0.3, 1])
            pushed_in = {
                key: self.rng.randint(0, due[key]) if self.rng.random() < earliness else due[key] for key in due
            }
            for phase in range(phases):
                pushed = [key for key in keys if pushed_in[key] == phase]
                ready = [key for key in keys if due[key] == phase]
                calls[rank] += self.phase(pushed, ready, pulls_all)
        self.round(calls)

    def phase(self, pushed: list[Key], ready: list[Key], pulls_all: bool) -> list[p.Action]:
        """Return one rank's calls that push some keys, and pull among those that are `ready` once all ranks have."""
        calls: list[p.Action] = []
        unread = list(ready)
        groups = self.groups(pushed)
        for group in groups:
            if set(group) <= set(ready) and self.rng.random() < 0.5:
                may_block = group is groups[-1]
                calls.append(self.call("pushpull", group, may_block))
                unread = [key for key in unread if key not in group]
            else:
                calls.append(self.call("push", group))
        if not pulls_all:
            unread = self.subset(unread, self.rng.choice([0.3, 1, 1]))
        return [*calls, *(self.call("pull", group) for group in self.groups(unread)), p.Wait()]

    def full_round(self) -> None:
        """All ranks push and pull all keys."""
        if self.rng.random() < 0.6:
            self.round({rank: self.exchange(self.keys) for rank in self.ranks})
        else:
            self.disagreeing_round(self.keys, pulls_all=True)

    def loops_over_keys(self) -> None:
        """A blocking call for each key, in several rounds: the loops of scripts that were written for MXNet."""
        metric, *keys = self.rng.sample(self.keys, 10)
        pushes = [Call("push", (key,), "single") for key in keys]
        pulls = [Call("pull", (key,), "single", self.rng.choice(["given", "returned"])) for key in keys]
        loops = [
            pushes + pulls,
            [*pushes, pulls[0], Call("pushpull", (metric,), "single"), *pulls[1:]],
            [call for pair in zip(pushes, pulls, strict=True) for call in pair],
            [call for pair in zip(pulls, pushes, strict=True) for call in pair],
            [Call("pushpull", (key,), "single", "in place") for key in keys],
        ]
        loop = self.rng.choice(loops)
        for _ in range(3):
            self.round(dict.fromkeys(self.ranks, loop))
        self.round(dict.fromkeys(self.ranks, pushes + pulls[:2]))

    def pushed_twice(self) -> None:
        """Two rounds of some keys, of which a rank may read both, or only the second."""
        keys = self.rng.choice(self.usual_lists)
        again = self.rng.choice([keys, self.subset(keys, 0.5)])
        calls = {}
        for rank in self.ranks:
            first = self.call(self.rng.choice(["push", "push", "pushpull"]), keys, may_block=False)
            calls[rank] = [first, self.call("push", again), self.call("pull", keys)]
        self.round(calls)

    def non_finite_round(self) -> None:
        """One rank has NaN or infinity in a gradient. If the key is compressed, that aborts all keys of its call."""
        victim = self.keys[0]
        keys = self.rng.choice([keys for keys in self.usual_lists if victim in keys])
        agreeing = {rank: self.exchange(keys) for rank in self.ranks}
        culprit = self.rng.choice(self.ranks)
        non_finite = victim, self.rng.choice(["nan", "inf"])

        calls = {}
        for rank in self.ranks:
            groups = self.rng.choice([[keys], self.groups(keys)])
            calls[rank] = [self.call("push", group) for group in groups]
            calls[rank] += [self.call("pull", group) for group in self.rng.choice([groups, self.groups(keys)])]
            calls[rank] = self.rng.choice([calls[rank], agreeing[rank]])
        calls[culprit] = [
            replace(call, non_finite=non_finite) if call.method != "pull" and victim in call.keys else call
            for call in calls[culprit]
        ]
        self.round(agreeing)
        self.round(calls)
        self.round(agreeing)

        # An uncompressed NaN stays in the weights, where it would hide every later mistake.
        if self.compression is None:
            self.add(p.Broadcast((victim,)))

    def signalled_set_value(self) -> None:
        """One rank overwrites a key, and then completes the round of another key, for which the readers wait."""
        first, changed, signal = self.rng.sample(self.keys, 3)
        writer = self.rng.choice(self.ranks)
        readers = [rank for rank in self.ranks if rank != writer]
        for _ in range(2):
            for rank in self.ranks:
                for key in [first, changed] if rank == writer else [first, changed, signal]:
                    self.add(Call("push", (key,), "single"), [rank])
            self.add(Call("pull", (first,), "single"), readers)
            for action in Call("pull", (first, changed)), p.Pause(0.01), p.SetValue((changed,)):
                self.add(action, [writer])
            self.add(Call("pushpull", (signal,), "single"), [writer])
            for key, spelling in (signal, "single"), (changed, "list"), (changed, "single"):
                self.add(Call("pull", (key,), spelling), readers)
            self.add(p.ReadStats())

    def round(self, calls: dict[int, Sequence[p.Action]]) -> None:
        """Append each rank's calls. One rank may be slow somewhere among them."""
        slow = self.rng.choice(self.ranks) if self.rng.random() < 0.2 else None
        for rank, actions in calls.items():
            actions = list(actions)
            if rank == slow:
                actions.insert(self.rng.randint(0, len(actions)), p.Pause(self.rng.choice([0.002, 0.008, 0.03])))
            if any(isinstance(action, Call) and action.is_async for action in actions) and actions[-1] != p.Wait():
                actions.append(p.Wait())
            for action in actions:
                self.add(action, [rank])
        self.add(p.ReadStats())

    # --- between rounds -----------------------------------------------------------------------------------------------

    def set_compression(self) -> None:
        per_key = None
        has_biases = any(str(key).endswith(".bias") for key in self.keys)
        if has_biases and self.rng.random() < 0.4:
            per_key = {"*.bias": self.rng.choice([{"type": "none"}, *self.codecs])}
        self.compression = p.SetCompression(self.rng.choice(self.codecs), per_key)
        self.add(self.compression)

    def clear_compression(self) -> None:
        self.compression = None
        self.add(p.ClearCompression(flush=self.rng.random() < 0.7))

    def set_optimizer(self) -> None:
        self.optimizer = self.rng.choice(OPTIMIZERS)
        self.saves.clear()  # a file would bring its own optimizer back
        self.add(p.Barrier())  # rank 0's call takes effect at once
        self.add(self.optimizer)

    def set_learning_rate(self) -> None:
        if self.optimizer is not None:
            floats = [key for key in self.keys if self.program.keys[key].is_float]
            multipliers = {key: self.rng.choice([0.0, 0.3, 2.0]) for key in self.rng.sample(floats, 3)}
            self.add(p.Barrier())
            self.add(p.SetLearningRate(self.rng.choice([0.02, 0.07]), multipliers))

    def set_value(self) -> None:
        action = p.SetValue(tuple(self.subset(self.keys, 0.2)), reset_optimizer=self.rng.random() < 0.3)
        self.add(p.Barrier())
        self.add(action, [self.rng.choice(self.ranks)])
        self.add(p.Barrier())
        self.add(self.call("pull", self.rng.choice(self.usual_lists)))
        self.add(p.Wait())

    def broadcast(self) -> None:
        self.add(p.Broadcast(tuple(self.rng.choice([self.keys, self.subset(self.keys, 0.2)]))))

    def save(self) -> None:
        self.saves.append(f"step-{len(self.program.steps)}")
        self.add(p.Save(self.saves[-1]))

    def load(self) -> None:
        if not self.saves:
            self.save()
            self.agreeing_rounds()
        self.add(p.Load(self.rng.choice(self.saves)))

    def lose(self, lost: int) -> None:
        """A rank fails between two rounds, or after its push of some keys has arrived."""
        self.full_round()
        if self.rng.random() < 0.5:
            keys = self.rng.choice(self.usual_lists)
            self.add(self.call("push", keys, may_block=False), [lost])
            self.add(p.Wait(), [lost])
        self.add(p.Fail(), [lost])
        self.ranks.remove(lost)
        self.full_round()

    def join(self, joiner: int) -> None:
        # A joiner takes a key that is one round behind the others to be in the middle of a step, and skips that round.
        self.full_round()
        latest = max(self.rounds.values())
        if behind := [key for key in self.keys if self.rounds[key] == latest - 1]:
            self.round({rank: self.exchange(behind) for rank in self.ranks})

        # The others wait for the joiner's first push, which decides the round in which it enters.
        self.ranks = sorted([*self.ranks, joiner])
        self.add(p.Meet())
        self.add(p.Join(), [joiner])
        self.repeat_start([joiner])
        self.add(self.call("push", self.keys), [joiner])
        self.add(p.Meet())
        calls = {rank: self.exchange(self.keys) for rank in self.ranks}
        self.round(calls | {joiner: [self.call("pull", self.keys), p.Wait()]})

    # --- calls --------------------------------------------------------------------------------------------------------

    def add(self, action: p.Action, ranks: Sequence[int] | None = None) -> None:
        """Append a step of these ranks, by default of all."""
        ranks = self.ranks if ranks is None else ranks
        self.program.steps.append(p.Step(tuple(ranks), action))
        if isinstance(action, Call) and action.method != "pull" and 0 in ranks:
            self.rounds.update(action.keys)

    def exchange(self, keys: Sequence[Key]) -> list[Call]:
        """Return the calls by which a rank pushes and pulls a list of keys."""
        if self.rng.random() < 0.6:
            return [self.call("pushpull", keys)]
        return [self.call("push", keys), self.call("pull", keys)]

    def call(self, method: Any, keys: Sequence[Key], may_block: bool = True) -> Call:
        """Return a call in a random spelling."""
        rng = self.rng
        spelling = rng.choice(["list", "list", "same list", "tuple", "dict", "dict.keys()"])
        if len(keys) == 1 and rng.random() < 0.8:
            spelling = "single"
        outs = {"push": ["returned"], "pull": ["returned", "given"], "pushpull": ["returned", "given", "in place"]}
        out = "given" if (method, spelling) == ("pull", "dict") else rng.choice(outs[method])
        return Call(
            method,
            tuple(keys),
            spelling,
            out,
            arrays=rng.choices(["new", "reused", "strided", "torch"], [4, 4, 1, 2])[0],
            devices=2 if method != "pull" and rng.random() < 0.05 else 1,
            is_async=not may_block or rng.random() < 0.25,
            priority=rng.choice([0, 0, 0, 0, -1, 5]),
        )

    def groups(self, keys: Sequence[Key]) -> list[list[Key]]:
        """Cut keys into the lists of one to four calls, perhaps in another order."""
        keys = self.rng.choice([list(keys), list(keys)[::-1], self.rng.sample(keys, len(keys))])
        cuts = sorted(self.rng.choice([1, self.rng.randint(0, len(keys))]) for _ in range(self.rng.randint(0, 3)))
        groups = [keys[start:stop] for start, stop in zip([0, *cuts], [*cuts, len(keys)], strict=True)]
        return [group for group in groups if group]

    def subset(self, keys: Sequence[Key], share: float) -> list[Key]:
        """Return about this share of the keys, in order, and at least two if there are as many."""
        chosen = [key for key in keys if self.rng.random() < share]
        return chosen if len(chosen) > 1 else list(keys[:2])
