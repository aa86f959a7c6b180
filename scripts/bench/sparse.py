#!/usr/bin/env python3
"""Time per round of row-sparse keys.

    python scripts/bench/sparse.py size     # 100,000 rows against 10,000,000, in one job; needs 6 GB of memory
    python scripts/bench/sparse.py mxnet    # against MXNet 1.9.1, alternately; run scripts/peers/setup_mxnet first
    python scripts/bench/sparse.py gloo     # against gloo's sparse all-reduce on limited links; needs root

In a round, each worker pushes the gradients of `--batch` distinct, uniformly random rows, the servers' optimizer
updates them, and the worker pulls the rows of its next batch. `gloo` also times `pushpull` without an optimizer, which
has the result of an all-reduce. Times are medians over blocks of rounds, each block by its slowest worker.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import click
import numpy as np

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, os.environ.get("GRADKV_BENCH_CHECKOUT", str(ROOT)))  # a worker of `--against` has another one
import kvstore  # noqa: E402
from scripts.bench.network import FIRST, Network, execute, hosts, made  # noqa: E402

MXNET = ROOT / ".venv-mxnet" / "bin" / "python"
BLOCKS = 5
Found = dict[str, dict[str, Any]]
"""By case: 'ms' per round of each block, and for our stores 'bytes' per round."""

# --- the workers ------------------------------------------------------------------------------------------------------


def timed(
    cases: Mapping[str, tuple[int, Callable[[Any, Any], object]]],
    barrier: Callable[[], object],
    rank: int,
    options: Mapping[str, Any],
) -> Found:
    """Run the cases alternately. Each has its table's rows, and a function of this batch's ids and the next one's."""
    random = np.random.default_rng(rank)
    times: dict[str, list[float]] = {name: [] for name in cases}
    for count in [options["warm"], *[options["rounds"]] * BLOCKS]:
        for name, (rows, one_round) in cases.items():
            ids = [np.sort(random.choice(rows, options["batch"], replace=False)) for _ in range(count + 1)]
            barrier()
            start = time.perf_counter()
            for step in range(count):
                one_round(ids[step], ids[step + 1])
            times[name].append((time.perf_counter() - start) * 1e3 / count)
    return {name: {"ms": found[1:]} for name, found in times.items()}


def gradients(options: Mapping[str, Any]) -> Any:
    return np.random.default_rng(0).standard_normal((options["batch"], options["width"]), np.float32)


def our_worker(options: Mapping[str, Any]) -> tuple[int, Found]:
    kv, values = kvstore.create("dist_sync"), gradients(options)

    def case(key: str, rows: int, summed: bool = False) -> tuple[int, Callable[[Any, Any], object]]:
        shape = (rows, options["width"])
        kv.init(key, kvstore.SeededTable(shape, "zeros" if summed else "normal"))
        if summed:
            return rows, lambda ids, _: kv.pushpull(key, kvstore.RowSparse(ids, values, shape))
        kv.set_optimizer(options["optimizer"], keys=[key], learning_rate=0.01)

        def one_round(ids: Any, following: Any) -> None:
            kv.push(key, kvstore.RowSparse(ids, values, shape))
            kv.row_sparse_pull(key, row_ids=following)

        return rows, one_round

    tables = options["tables"]
    cases = {name: case(name, rows) for name, rows in zip(("table", "large table"), tables, strict=False)}
    if options.get("all_reduce"):
        cases["pushpull"] = case("pushpull", tables[0], summed=True)
    found = timed(cases, kv.barrier, kv.rank, options)
    for name, counts in kv.stats()["keys"].items():
        found[name]["bytes"] = (counts["sent_bytes"] + counts["pulled_bytes"]) / counts["pushes"]
    rank = kv.rank
    kv.close()
    return rank, found


def gloo_worker(options: Mapping[str, Any]) -> tuple[int, Found]:
    """What DDP does with the gradient of `Embedding(sparse=True)`. The optimizer's step is not timed."""
    import torch
    import torch.distributed as dist

    rank, workers = int(os.environ["DMLC_WORKER_ID"]), int(os.environ["DMLC_NUM_WORKER"])
    dist.init_process_group("gloo", init_method=f"tcp://{FIRST}:29500", rank=rank, world_size=workers)
    values, shape = torch.from_numpy(gradients(options)), (options["tables"][0], options["width"])

    def one_round(ids: Any, _: Any) -> None:
        dist.all_reduce(torch.sparse_coo_tensor(torch.from_numpy(ids)[None], values, shape, check_invariants=False))

    found = timed({"all-reduce": (shape[0], one_round)}, dist.barrier, rank, options)
    dist.destroy_process_group()
    return rank, found


# --- the jobs ---------------------------------------------------------------------------------------------------------


def program(system: str, options: Mapping[str, Any], folder: str) -> list[str]:
    arguments = json.dumps({**options, "out": folder})
    if system == "mxnet":
        return [str(MXNET), str(ROOT / "scripts/peers/mxnet_rows.py"), arguments]
    return [sys.executable, __file__, "worker", system, arguments]


def collected(folder: str) -> Found:
    workers = [json.loads(path.read_text()) for path in sorted(Path(folder).iterdir())]
    return {
        name: found | {"ms": [max(block) for block in zip(*(worker[name]["ms"] for worker in workers), strict=True)]}
        for name, found in workers[0].items()
    }


def on_loopback(system: str, workers: int, servers: int, options: Mapping[str, Any], checkout: Path = ROOT) -> Found:
    """Run one local job. `system` is 'mxnet', or the transport of the gradkv in `checkout`: 'tcp' or 'auto'."""
    sizes = [str(workers), str(servers)]
    if system == "mxnet":
        launch = [str(ROOT / "scripts/peers/launch_mxnet"), *sizes]
    else:  # without encryption, like MXNet
        launch = [sys.executable, "-m", "kvstore.server", "launch", "-n", sizes[0], "-s", sizes[1], "--insecure"]
        launch += ["--dashboard", "off", "--transport", system, "--"]
    with tempfile.TemporaryDirectory() as folder:
        command = [*launch, *program(system, options, folder)]
        environment = os.environ | {"OMP_NUM_THREADS": "1"}
        environment |= dict.fromkeys(("PYTHONPATH", "GRADKV_BENCH_CHECKOUT"), str(checkout))
        done = subprocess.run(
            command, cwd=checkout, env=environment, capture_output=True, text=True, check=False, timeout=900
        )
        if done.returncode:
            raise SystemExit(f"{system} ended with {done.returncode}:\n{done.stdout[-2000:]}{done.stderr[-2000:]}")
        return collected(folder)


def on_links(system: str, workers: int, mbit: float, options: Mapping[str, Any]) -> Found:
    """Run one job with a network namespace for each worker, which also runs one of our servers."""
    network = Network(f"rows{os.getpid()}", workers)
    with tempfile.TemporaryDirectory() as folder, made(network), hosts(network) as job:
        execute(network.limits(mbit))
        if system != "gloo":
            job.start_servers()
        for process in [job.start_worker(rank, program(system, options, folder)) for rank in range(workers)]:
            if process.wait(900):
                raise SystemExit(f"a worker of {system} ended with {process.returncode}")
        return collected(folder)


def report(cases: Mapping[str, Mapping[str, Any]], pairs: Sequence[tuple[str, str]]) -> None:
    """Print the cases, and for each pair of them the ratio of their times."""
    medians = {name: statistics.median(found["ms"]) for name, found in cases.items()}
    print("| case | ms per round | range | kB of rows per worker and round |\n|---|---|---|---|")
    for name, found in cases.items():
        size = f"{found['bytes'] / 1e3:.0f}" if "bytes" in found else ""
        print(f"| {name} | {medians[name]:.2f} | {min(found['ms']):.2f} to {max(found['ms']):.2f} | {size} |")
    for name, other in pairs:
        print(f"{name} / {other} = {medians[name] / medians[other]:.2f}")


def common(workers: int, rows: int, optimizer: str, rounds: int) -> Callable[[Callable[..., None]], Any]:
    """Add the options of all comparisons, with these defaults."""

    def decorate(command: Callable[..., None]) -> Any:
        for name, default, text in (
            ("workers", workers, "Number of workers."),
            ("rows", rows, "Rows of the table."),
            ("width", 64, "Elements per row."),
            ("batch", 1000, "Rows per worker and round."),
            ("optimizer", optimizer, "The servers' optimizer."),
            ("warm", max(rounds // 2, 1), "Rounds before the timing starts."),
            ("rounds", rounds, f"Rounds in each of {BLOCKS} blocks."),
        ):
            command = click.option(f"--{name}", default=default, help=text)(command)
        return main.command()(command)

    return decorate


@click.group(help=__doc__, context_settings={"show_default": True})
def main() -> None:
    pass


@common(workers=2, rows=100_000, optimizer="adagrad", rounds=200)
@click.option("--servers", default=2, help="Number of servers.")
@click.option("--large", default=10_000_000, help="Rows of the large table.")
def size(workers: int, servers: int, rows: int, large: int, **options: Any) -> None:
    """A small table against a large one."""
    found = on_loopback("tcp", workers, servers, {**options, "tables": [rows, large]})
    names = [f"{count:,} x {options['width']}" for count in (rows, large)]
    report(dict(zip(names, found.values(), strict=True)), [(names[1], names[0])])


@common(workers=2, rows=1_000_000, optimizer="sgd", rounds=200)
@click.option("--servers", default=2, help="Number of servers.")
@click.option("--repeat", default=2, help="Jobs of each system.")
@click.option(
    "--against",
    type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    help="Another checkout of gradkv, which is measured too, as `other`.",
)
def mxnet(workers: int, servers: int, rows: int, repeat: int, against: Path | None, **options: Any) -> None:
    """Ours against MXNet 1.9.1, both over loopback TCP."""
    rivals = {}
    if MXNET.exists():
        rivals["MXNet"] = ("mxnet", ROOT)
    if against:
        if not (against / "kvstore").is_dir():
            raise click.UsageError(f"{against} is not a checkout of gradkv: it has no folder kvstore")
        rivals["other"] = ("tcp", against)
    if not rivals:
        raise SystemExit("MXNet is not installed: run scripts/peers/setup_mxnet")

    cases: Found = {}
    for _ in range(repeat):
        for name, (system, checkout) in (rivals | {"gradkv": ("tcp", ROOT)}).items():
            found = on_loopback(system, workers, servers, {**options, "tables": [rows]}, checkout)["table"]
            cases[name] = found | {"ms": cases.get(name, {}).get("ms", []) + found["ms"]}
    report(cases, [("gradkv", name) for name in rivals])


@common(workers=4, rows=1_000_000, optimizer="sgd", rounds=10)
@click.option("--mbit", default=100.0, help="Bandwidth of each worker's link in Mbit/s.")
def gloo(workers: int, rows: int, mbit: float, **options: Any) -> None:
    """Ours against the sparse all-reduce that DDP runs."""
    options |= {"tables": [rows], "all_reduce": True}
    cases = on_links("gloo", workers, mbit, options) | on_links("ours", workers, mbit, options)
    report(cases, [("table", "all-reduce"), ("pushpull", "all-reduce")])


@main.command(hidden=True)
@click.argument("system")
@click.argument("arguments")
def worker(system: str, arguments: str) -> None:
    options = json.loads(arguments)
    rank, found = (gloo_worker if system == "gloo" else our_worker)(options)
    Path(options["out"], f"{rank}.json").write_text(json.dumps(found))


if __name__ == "__main__":
    main()
