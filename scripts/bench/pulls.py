"""Times rounds with lossless pulls against rounds with uncompressed pulls, on emulated links. Needs root and iproute2.

    python scripts/bench/pulls.py --workers 2 --rate 100                     # a server on each machine sums
    python scripts/bench/pulls.py --workers 8 --rate 1000 --one-server --optimizer adam
    python scripts/bench/pulls.py --profile ocean --codec qsgd,bits=4

One job has two sets of keys, of which one takes no lossless pulls, and their rounds alternate. A round is one
`pushpull` of random gradients, until the last worker has its result. The table has medians. Bits are those per element
that the last worker pushes, and that its link brings in. The last column is the round's time divided by the time that
the busiest link needs for its bytes.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import click
import numpy as np

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
import kvstore
from kvstore.distributed.pull_costs import TRIAL_ANSWERS
from scripts.bench.network import PROFILES, Link, Network, hosts, made, traffic

CODECS = ("2bit", "qsgd,bits=4", "topk,ratio=0.01", "powersgd,rank=2")
WARM_UP = TRIAL_ANSWERS + 3
"""Rounds that are not timed. Workers fetch their copies in them, and measure the link and their own work."""
COLUMNS = 256


def without_lossless_pulls(kv: Any, names: list[str]) -> None:
    """Give some keys the effect of `lossless_pulls=False`, which users can set only for a whole store."""
    for name in names:
        key = kv._keys[name]
        key.lossless = None
        key.choose_receiver(kv._settings.compression)
    kv._traffic.plans.clear()


def time_codec(kv: Any, codec: str, options: dict[str, Any]) -> dict[str, Any]:
    """Return, for lossless and for plain pulls, this worker's seconds and bytes in each timed round."""
    shape = max(options["elements"] // options["keys"] // COLUMNS, 1), COLUMNS
    rng = np.random.default_rng(kv.rank)
    gradients = [rng.standard_normal(shape, np.float32) for _ in range(options["keys"])]
    outs = [np.zeros(shape, np.float32) for _ in gradients]
    keys = {way: [f"{codec} {way} {number}" for number in range(len(outs))] for way in ("lossless", "plain")}
    kv.set_gradient_compression("fp16", per_key={f"{codec} *": codec})  # `powersgd` would refuse the earlier keys
    for names in keys.values():
        kv.init(names, outs)
    without_lossless_pulls(kv, keys["plain"])

    def one_round(names: list[str]) -> dict[str, float]:
        pushed = kv.stats()["total"]["sent_bytes"]
        kv.barrier()
        start, before = time.perf_counter(), traffic()
        kv.pushpull(names, gradients, out=outs)
        kv.barrier()
        seconds = time.perf_counter() - start
        received, sent = (after - then for after, then in zip(traffic(), before, strict=True))
        pushed = kv.stats()["total"]["sent_bytes"] - pushed
        return {"seconds": seconds, "received": received, "sent": sent, "pushed": pushed}

    for way in ["lossless"] * WARM_UP + ["plain"]:
        one_round(keys[way])
    found: dict[str, Any] = {"lossless": [], "plain": [], "elements": sum(out.size for out in outs)}
    for number in range(options["rounds"]):
        for way in sorted(keys, reverse=number % 2 == 1):
            found[way].append(one_round(keys[way]))
    return found


def work(options: dict[str, Any]) -> None:
    with kvstore.create("dist_sync") as kv:
        if options["optimizer"]:
            kv.set_optimizer(options["optimizer"])
        found = {codec: time_codec(kv, codec, options) for codec in options["codecs"]}
    print(json.dumps(found))


def run(link: Link, options: dict[str, Any]) -> list[dict[str, Any]]:
    """Run the job, and return what each worker has found."""
    workers = options["workers"]
    servers = 1 if options["one_server"] else workers
    network = Network(f"pulls{os.getpid()}", workers, link)
    with made(network), hosts(network, DMLC_NUM_SERVER=str(servers)) as job:
        job.start_servers(servers, stdout=subprocess.DEVNULL)
        command = [sys.executable, __file__, "--worker", json.dumps(options)]
        processes = [job.start_worker(rank, command) for rank in range(workers)]
        outputs = [process.communicate()[0] for process in processes]
        if any(process.returncode for process in processes):
            raise click.ClickException("a worker failed; see above")
    return [json.loads(output.splitlines()[-1]) for output in outputs]


def median(worker: dict[str, Any], way: str, name: str) -> float:
    return float(statistics.median(one[name] for one in worker[way]))


def row(codec: str, link: Link, found: list[dict[str, Any]]) -> str:
    last = found[-1]
    plain, lossless = median(last, "plain", "seconds"), median(last, "lossless", "seconds")
    pushed, received = (8 * median(last, "lossless", name) / last["elements"] for name in ("pushed", "received"))
    busiest = max(median(worker, "lossless", name) for worker in found for name in ("received", "sent"))
    of_bytes = f"{lossless / (8 * busiest / (link.up * 1e6)):.2f}" if link.up else "-"
    cells = f"{pushed:.2f}", f"{received:.2f}", f"{plain:.4f}", f"{lossless:.4f}", f"{lossless / plain:.2f}", of_bytes
    return f"| {' | '.join([codec, *cells])} |"


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--workers", type=click.IntRange(2), default=2)
@click.option("--rate", type=click.FloatRange(0), default=100.0, help="Mbit/s of each link, or 0 for no limit.")
@click.option("--profile", type=click.Choice(list(PROFILES)), help="A link with latency and loss, in place of --rate.")
@click.option("--one-server", is_flag=True, help="Only the first machine has a server, as under gradkv launch.")
@click.option("--optimizer", help="An optimizer on the servers, such as adam.")
@click.option("--codec", "codecs", multiple=True, default=CODECS, help="A setting of the compression; repeatable.")
@click.option("--elements", type=click.IntRange(1), default=1 << 20, help="Of all keys together.")
@click.option("--keys", type=click.IntRange(1), default=16)
@click.option("--rounds", type=click.IntRange(1), default=9)
@click.option("--worker", hidden=True)
def main(rate: float, profile: str | None, worker: str | None, **options: Any) -> None:
    if worker is not None:
        work(json.loads(worker))
        return

    link = PROFILES[profile] if profile else Link(rate, rate, congestion="cubic")
    found = run(link, options)
    print(f"{options['workers']} workers, {link}\n")
    print("| codec | bits pushed | bits received | plain, s | lossless, s | ratio | time / that of bytes |")
    print("|---|--:|--:|--:|--:|--:|--:|")
    for codec in options["codecs"]:
        print(row(codec, link, [one[codec] for one in found]))


if __name__ == "__main__":
    main()
