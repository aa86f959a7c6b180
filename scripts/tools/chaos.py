"""Runs a job through `launch`, harms its processes at random, and tells how the job came through.

    python scripts/tools/chaos.py --seconds 300 --every 30
    python scripts/tools/chaos.py --role server --role scheduler --fault kill --seed 7
    python scripts/tools/chaos.py --fault cut --fault reset         # as root, on Linux

A process is killed, or for some seconds it is stopped, `cut` or `reset`. One that is cut goes on, but its link carries
nothing and nobody is told; for that, every process runs in a network namespace of its own. The connections of one that
is reset end at once, as often as it opens them anew. A process that takes the place of a harmed one is sound.

Afterwards the same job runs undisturbed: for its speed, and where no worker was hit, for its weights, to which those of
the disturbed one must be equal bit for bit.
"""

from __future__ import annotations

import json
import os
import random
import secrets
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from operator import itemgetter
from pathlib import Path
from typing import Any

import click
import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from kvstore.checkpoint.periodic import complete, parts_in
from scripts.bench.network import Network, execute, inside, made

TRAINING = Path(__file__).with_name("chaos_training.py")
SERVERS = 2
DEAD_AFTER = 10.0
"""Seconds of silence after which a process counts as lost; other faults than a kill last up to 1.5 times that."""
MORE = 20
"""Rounds that every worker has to do after a fault before the job counts as recovered, and that follow the last one."""
STUCK = 180.0
"""Seconds after which a job that does not recover, or does not end, is given up."""
SNAPSHOT_AGE = 10.0
"""Seconds of training by which the last snapshot may lie before the end. One is due every two seconds."""
KINDS = ("kill", "stop", "cut", "reset")
RANKS = {"worker": "DMLC_WORKER_ID", "server": "DMLC_SERVER_ID", "scheduler": ""}
"""Roles, and the variable that holds the rank of such a process."""
SETTINGS = {"KVSTORE_DEAD_AFTER": str(DEAD_AFTER), "KVSTORE_KERNELS": "numpy", "KVSTORE_CHUNK_ELEMENTS": "32768"}
ENTER_HOST = """
import ctypes, os
place = os.environ.get("DMLC_ROLE"), int(os.environ.get("DMLC_WORKER_ID") or os.environ.get("DMLC_SERVER_ID") or 0)
if host := {hosts}.get(place):
    with open("/run/netns/" + host) as namespace:
        assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
"""
"""As `sitecustomize`, which Python imports when it starts, this moves each process of a job to its host."""


@dataclass(frozen=True)
class Fault:
    """What is done to whom, and for how many seconds. `later`: seconds after the first of two."""

    role: str
    rank: int
    kind: str
    seconds: float
    later: float = 0.0

    def __str__(self) -> str:
        who = self.role if self.role == "scheduler" else f"{self.role} {self.rank}"
        what = f"{self.kind} {who}" + (f" for {self.seconds:.1f} s" if self.seconds else "")
        return f"{self.later:.1f} s later {what}" if self.later else what


def faults(seed: int, roles: Sequence[str], kinds: Sequence[str], workers: int) -> Iterator[list[Fault]]:
    """The faults that belong to a seed, without end: mostly one at a time, sometimes two shortly after each other."""
    chance = random.Random(seed)
    while True:
        together = []
        for later in (0.0, chance.uniform(0.1, 5.0))[: 1 + (chance.random() < 0.25)]:
            role = chance.choice(roles)
            rank = chance.randrange({"worker": workers, "server": SERVERS}.get(role, 1))
            kind = chance.choice(kinds)
            lasts = 0.0 if kind == "kill" else chance.uniform(0.1, 1.5) * DEAD_AFTER
            together.append(Fault(role, rank, kind, lasts, later))
        yield together


class Hosts:
    """A host for each process of a job, each with a link that can be cut. The launcher is on the scheduler's."""

    def __init__(self, workers: int) -> None:
        counts = {"scheduler": 1, "server": SERVERS, "worker": workers}
        self.places = [(role, rank) for role, count in counts.items() for rank in range(count)]
        self.network = Network(f"chaos-{os.getpid()}", len(self.places))

    def options(self, folder: Path) -> list[str]:
        """Return the options of `launch` that spread a job over the hosts. They need a file in `folder`."""
        hosts = {place: self.network.host(number) for number, place in enumerate(self.places)}
        (folder / "sitecustomize.py").write_text(ENTER_HOST.format(hosts=hosts))
        path = os.pathsep.join([str(folder), *filter(None, [os.environ.get("PYTHONPATH")])])
        variables = ["--env", f"PYTHONPATH={path}", "--env", f"KVSTORE_SECRET={secrets.token_hex(16)}"]
        return ["--host", self.network.address(0), "--transport", "tcp", *variables]

    def set_link(self, fault: Fault, carries: bool) -> None:
        execute([self.network.plug(self._number(fault), carries)])

    def reset(self, fault: Fault) -> None:
        """End the TCP connections that a host has now, as a router does that forgets them."""
        execute([f"ss --net {self.network.host(self._number(fault))} --kill --tcp state connected"])

    def _number(self, fault: Fault) -> int:
        return self.places.index((fault.role, fault.rank))


class Job:
    """A job that runs in `folder`, and what its workers have told of their rounds.

    `done`: the last round of each rank. `rounds`: each round that was the highest so far, and when it ended; what is
    done again after a restart does not count.
    """

    def __init__(
        self, folder: Path, workers: int, hosts: Hosts | None, *training: object, total: int = 1 << 60
    ) -> None:
        self.folder, self.workers, self.hosts = folder, workers, hosts
        self.done: dict[int, int] = {}
        self.rounds: list[tuple[int, float]] = []
        folder.mkdir(parents=True)
        self.end_at(total)
        self.struck: dict[Fault, psutil.Process] = {}
        self._told = (folder / "progress").open("a+")
        self._half_line = ""  # which a worker was just writing
        with (folder / "output").open("wb") as output:
            self.launcher = psutil.Popen(
                [sys.executable, "-m", "kvstore.server", "launch", "-n", str(self.workers), "-s", str(SERVERS),
                 "--max-restarts", "1000", "--checkpoint-dir", str(folder / "snapshots"),
                 *(hosts.options(folder) if hosts else []),
                 "--", sys.executable, str(TRAINING), str(folder), *map(str, training)],
                env={**os.environ, **SETTINGS}, stdout=output, stderr=subprocess.STDOUT, start_new_session=True,
            )  # fmt: skip

    def end_at(self, total: int) -> None:
        self.total = total
        (self.folder / "new").write_text(str(total))
        (self.folder / "new").replace(self.folder / "total")

    def wait(self, until: Callable[[], bool], limit: float = STUCK) -> bool:
        """Follow the workers until something is so; return whether it came within `limit` seconds, before the end."""
        end = time.monotonic() + limit
        while time.monotonic() < end:
            running = self.launcher.poll() is None
            *lines, self._half_line = (self._half_line + self._told.read()).split("\n")
            for line in lines:
                rank, number, when = line.split()
                self.done[int(rank)] = int(number)
                if not self.rounds or int(number) > self.rounds[-1][0]:
                    self.rounds.append((int(number), float(when)))
            for fault, process in list(self.struck.items()):
                if has_ended(process):
                    self.mend(fault)
                elif fault.kind == "reset" and self.hosts:
                    self.hosts.reset(fault)
            if not running:
                return False
            if until():
                return True
            time.sleep(0.02)
        return False

    def recover(self) -> None:
        """Wait until every worker has done some more rounds than any has now.

        Raises:
            ClickException: they do not, or the job has ended.
        """
        goal = (self.rounds[-1][0] if self.rounds else 0) + MORE
        if not self.wait(lambda: len(self.done) == self.workers and min(self.done.values()) >= goal):
            raise click.ClickException(f"the job does not go on; its output is in {self.folder / 'output'}")

    def strike(self, fault: Fault) -> bool:
        """Do it, if the process is there: it may be starting."""
        for process in self.launcher.children():
            with suppress(psutil.Error):  # it has ended
                place = process.environ()
                if place.get("DMLC_ROLE") == fault.role and place.get(RANKS[fault.role], "0") == str(fault.rank):
                    if fault.kind == "kill":
                        process.kill()
                    elif fault.kind == "stop":
                        process.suspend()
                    elif fault.kind == "cut" and self.hosts:
                        self.hosts.set_link(fault, carries=False)
                    self.struck[fault] = process  # `wait` resets its connections, again and again
                    return True
        return False

    def mend(self, fault: Fault) -> None:
        """End a fault, unless it has ended with its process."""
        process = self.struck.pop(fault, None)
        if process and fault.kind == "stop":
            with suppress(psutil.NoSuchProcess):
                process.resume()
        elif process and fault.kind == "cut" and self.hosts:
            self.hosts.set_link(fault, carries=True)

    def suffer(self, together: list[Fault]) -> float:
        """Do these faults, and wait until the job has recovered; return the longest time without a new round."""
        begin = time.monotonic()
        ends = [(fault.later + fault.seconds, fault) for fault in together if fault.seconds]
        for at, fault in sorted([*((fault.later, fault) for fault in together), *ends], key=itemgetter(0)):
            self.wait(lambda: False, begin + at - time.monotonic())
            if at > fault.later:
                self.mend(fault)
            else:
                self.wait(partial(self.strike, fault))
        self.struck.clear()
        self.recover()
        return max(b - a for (_, a), (_, b) in pairwise(self.rounds) if b > begin)

    def finish(self, limit: float = STUCK) -> list[dict[str, Any]]:
        """Wait for the end, `limit` seconds at most; return what each rank found, of those that ended well."""
        self.wait(lambda: False, limit)
        self.close()
        found = [json.loads(path.read_text()) for path in sorted(self.folder.glob("result-*"))]
        self.total = max([self.total, *(rank["rounds"] for rank in found)])  # workers may have heard of the end late
        return found

    def last_snapshot(self) -> int:
        """Return the round of the last complete snapshot; 0 if there is none."""
        return max((written.round for written in complete(parts_in(self.folder / "snapshots"))), default=0)

    def speed(self) -> float:
        (first, begin), (last, end) = self.rounds[0], self.rounds[-1]
        return (last - first) / (end - begin)

    def close(self) -> None:
        if self.launcher.poll() is None:
            self.launcher.terminate()
            self.launcher.wait(120)
        self._told.close()


def has_ended(process: psutil.Process) -> bool:
    try:
        return bool(process.status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True


def wrong(job: Job, found: list[dict[str, Any]]) -> list[str]:
    if job.launcher.returncode or len(found) < job.workers:
        return [f"exit code {job.launcher.returncode}, {len(found)} of {job.workers} workers ended well"]
    snapshot = job.last_snapshot()
    round_seconds = statistics.median(end - begin for (_, begin), (_, end) in pairwise(job.rounds))
    is_stale = (job.total - snapshot) * round_seconds > SNAPSHOT_AGE
    return [
        *(["the ranks ended with different weights"] if len({rank["weights"] for rank in found}) > 1 else []),
        *(["rounds were lost or counted twice"] if not all(rank["counted once"] for rank in found) else []),
        *(["the weights are far from the goal"] if not all(rank["learnt"] for rank in found) else []),
        *([f"the last snapshot is of round {snapshot}"] if is_stale else []),
    ]


@click.command()
@click.option("--seconds", default=60.0, show_default=True, help="No fault begins after this time.")
@click.option("--rounds", type=click.IntRange(1), help="Nor after so many rounds.")
@click.option("--every", default=10.0, show_default=True, help="Seconds from a recovery to the next fault, on average.")
@click.option("--role", "roles", multiple=True, type=click.Choice(list(RANKS)), default=list(RANKS), show_default=True)
@click.option("--fault", "kinds", multiple=True, type=click.Choice(KINDS), default=KINDS[:2], show_default=True)
@click.option("--workers", type=click.IntRange(1), default=3, show_default=True)
@click.option("--step-time", default=0.01, show_default=True, help="Seconds that a step computes.")
@click.option("--compression", default="none", show_default=True, help="Codec of the gradients, such as auto.")
@click.option("--seed", type=int, help="Repeats the faults of another run.")
@click.option("--folder", type=click.Path(path_type=Path), help="Keep there what the jobs write.")
def main(
    seconds: float, rounds: int | None, every: float, roles: tuple[str, ...], kinds: tuple[str, ...], workers: int,
    step_time: float, compression: str, seed: int | None, folder: Path | None,
) -> None:  # fmt: skip
    """Disturb a job; exit with 1 if a value is wrong or the job did not end well."""
    seed = secrets.randbits(32) if seed is None else seed
    print(f"--seed {seed}", flush=True)
    hosts = Hosts(workers) if {"cut", "reset"} & set(kinds) else None
    if hosts:
        if os.geteuid():
            raise click.UsageError("only root can harm the link of a process: leave out --fault cut and --fault reset")
        click.get_current_context().with_resource(made(hosts.network))
        click.get_current_context().with_resource(inside(hosts.network.host(0)))
    results, chance = folder or Path(tempfile.mkdtemp(prefix="chaos-")), random.Random(seed)
    longest, hit = dict[str, float](), set[str]()
    with closing(Job(results / "disturbed", workers, hosts, compression, step_time)) as job:
        job.recover()
        job.wait(lambda: job.last_snapshot() > 0)  # so that what a seed does depends less on the speed of the disk
        begin = time.monotonic()
        for together in faults(seed, roles, kinds, workers):
            job.wait(lambda: False, every * chance.uniform(2 / 3, 4 / 3))
            at = time.monotonic() - begin
            if at > seconds or (rounds and job.rounds[-1][0] >= rounds):
                break
            gap = job.suffer(together)
            print(f"{at:6.1f} s  {', '.join(map(str, together))}: {gap:.1f} s without a round", flush=True)
            kind = " and ".join(f"{fault.kind} {fault.role}" for fault in together)
            longest[kind] = max(gap, longest.get(kind, 0.0))
            hit |= {fault.role for fault in together}
        job.end_at(job.rounds[-1][0] + MORE)
        found = job.finish()
    faulty = wrong(job, found)

    comparable = "worker" not in hit and compression == "none"
    total = job.total if comparable else 500  # enough for its speed
    calm = Job(results / "undisturbed", workers, hosts, compression, step_time, total=total)
    reference = calm.finish(STUCK + time.monotonic() - begin)
    faulty += [f"undisturbed: {text}" for text in wrong(calm, reference)]
    share = job.speed() / calm.speed()
    print(f"{job.total} rounds, {share:.0%} of the {job.total / share:.0f} of an undisturbed run in the same time")
    for kind, gap in sorted(longest.items()):
        print(f"  {gap:5.1f} s without a round at most after: {kind}")
    if comparable and not faulty:
        same = found[0]["weights"] == reference[0]["weights"]
        faulty += [] if same else ["the weights differ from those of an undisturbed run"]
        print(f"weights equal to those of an undisturbed run, bit for bit: {'yes' if same else 'NO'}")
    if faulty:
        raise click.ClickException("; ".join(faulty) + f". See {results}")
    print("all ranks ended with the same weights, and every round counted once")
    if folder is None:
        shutil.rmtree(results)


if __name__ == "__main__":
    main()
