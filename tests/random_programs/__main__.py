"""Runs the random programs of many seeds, and prints those that fail.

python -m tests.random_programs 0 200
python -m tests.random_programs 0 200 --place simulator
python -m tests.random_programs 0 119 --lossless
python -m tests.random_programs 17 17 --show
"""

# ruff: noqa: T201

from __future__ import annotations

import argparse
import logging
import sys
import tempfile
import traceback
from pathlib import Path

from tests.random_programs.checks import report
from tests.random_programs.generator import generate
from tests.random_programs.lossless_generator import generate_lossless
from tests.random_programs.running import PLACES, findings_of, run_program


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("first", type=int, help="the first seed")
    parser.add_argument("last", type=int, help="the last seed")
    parser.add_argument("--place", choices=PLACES, default="threads", help="with processes, elastic jobs are left out")
    parser.add_argument("--torch", action="store_true", help="pass PyTorch's tensors in some calls; not with processes")
    parser.add_argument("--lossless", action="store_true", help="draw programs for lossless pulls, of all codecs")
    parser.add_argument("--show", action="store_true", help="print the programs instead of running them")
    arguments = parser.parse_args()
    logging.basicConfig(handlers=[logging.NullHandler()])  # a check reads warnings, so they stay enabled

    failed = []
    for seed in range(arguments.first, arguments.last + 1):
        program = generate_lossless(seed) if arguments.lossless else generate(seed)
        if arguments.show:
            print(program)
            continue
        if arguments.place == "processes" and "max_workers" in program.settings:
            continue

        with tempfile.TemporaryDirectory() as folder:
            try:
                run = run_program(program, Path(folder), arguments.place, arguments.torch)
                findings = findings_of(run)
                failure = report(program, findings) if findings else ""
            except Exception:
                failure = f"{program}\nseed {seed} has raised:\n{traceback.format_exc()}"
        print(failure or f"seed {seed} has passed", flush=True)
        if failure:
            failed.append(seed)

    if failed:
        print("failed seeds:", *failed)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
