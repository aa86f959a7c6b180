"""Runs `gradkv doctor`, which has replaced this script, and exits with its code."""

import click

from kvstore.server.cli import cli


@click.command()
@click.option("--elements", type=int, help="Ignored. scripts/bench/kernels.py has the benchmark that it configured.")
def main(elements: int | None) -> None:
    """Run `gradkv doctor`."""
    click.echo("Running `gradkv doctor`. For the kernel benchmark, run scripts/bench/kernels.py.", err=True)
    cli(["doctor"], prog_name="gradkv")


if __name__ == "__main__":
    main()
