"""`kvstore-server demo`: runs the program of `scripts/demo` with the 2-bit codec."""

from __future__ import annotations

import importlib
import shutil
import sys
from pathlib import Path
from typing import Any

import click


def _root() -> Path:
    """Return the folder that has `scripts/training`: this one in a wheel (see `setup.py`), else the repository."""
    folder = Path(__file__).resolve().parent
    return folder if (folder / "scripts" / "training").is_dir() else folder.parents[1]


@click.command(hidden=True)
@click.option("--data", metavar="digits|fashion-mnist", help="Dataset to train on.  [default: digits]")
@click.option("--epochs", metavar="N", help="Number of epochs.  [default: 20, for fashion-mnist 8]")
@click.option("-n", "--workers", metavar="N", help="Number of workers.  [default: 2, with --gossip 8]")
@click.option("-s", "--servers", metavar="N", help="Number of parameter servers.  [default: 2]")
@click.option("--gossip", is_flag=True, help="Compare parameter servers and gossip over slow links.")
@click.option(
    "--threshold",
    metavar="NUMBER",
    default="auto",
    show_default=True,
    help="Magnitude that the 2-bit codec sends for an element; auto adapts it to the gradient.",
)
@click.option("--output", metavar="DIR", help="Directory for the figure and its data.  [default: demo-results]")
@click.option("--seed", metavar="N", help="Random seed for the weights and the data order.  [default: 0]")
@click.option("--seeds", metavar="N", help="Number of runs to average, each with its own seed.  [default: 1]")
def demo(gossip: bool, threshold: str, **options: Any) -> int:
    """Compare training with and without 2-bit compression."""
    sys.path.insert(0, str(_root()))
    program = importlib.import_module("scripts.training.demo")

    # Let the program's own command parse the options, which gives them its defaults and checks.
    arguments = [f"--{name}={value}" for name, value in options.items() if value is not None]
    arguments += ["--gossip"] if gossip else [f"--codec=2bit,threshold={threshold}"]
    parsed = program.main.make_context("kvstore-server demo", arguments).params
    code: int = program.run_demo(**parsed)

    if not gossip and (results := parsed["output"] / "accuracy.json").exists():
        shutil.copy2(results, results.with_name("results.json"))
    return code
