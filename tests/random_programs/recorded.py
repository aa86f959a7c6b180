"""The bits that a release gives for each built-in codec, which later releases must reproduce.

    python -m tests.random_programs.recorded TREE

records them from the sources in TREE, such as a checkout of 0.9.0. That is needed only after a change to a generator.
"""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import kvstore
from tests.random_programs import program as p
from tests.random_programs.checks import Fault, Run, check, digests, report
from tests.random_programs.generator import generate_for_codec
from tests.random_programs.lossless_generator import BRIEF_SEEDS, generate_lossless
from tests.random_programs.plain_pulls import with_plain_pulls
from tests.random_programs.program import Program
from tests.random_programs.script import Options
from tests.random_programs.threads import run_in_threads

FIXTURE = Path(__file__).with_name("recorded_bits.json")

SETTINGS: dict[str, dict[str, Any]] = {
    "none": {"type": "2bit", "min_elements": 10**9},
    "2bit": {"type": "2bit"},
    "2bit, fixed threshold": {"type": "2bit", "threshold": 0.3},
    "2bit, int8 pulls": {"type": "2bit", "pull": "int8"},
    "auto": {"type": "auto"},
    "balanced": {"type": "balanced", "bits": 3},
    "qsgd": {"type": "qsgd"},
    "qsgd, auto pulls": {"type": "qsgd", "pull": "auto"},
    **{
        name: {"type": name}
        for name in (
            "topsum", "1bit", "topk", "randomk", "fp16", "bf16", "fp8", "int8", "natural", "terngrad", "eden", "drive",
            "dgc", "ef21", "sparseloco", "powersgd",
        )
    },
}  # fmt: skip
DEPENDS_ON_MACHINE = {"powersgd"}
"""These have no recorded bits, and are compared with a run key by key instead. PowerSGD multiplies with BLAS.
`topsum` takes a norm with BLAS too, but in float64, whose last bits vanish when the norm is sent as float32."""
SEEDS = (0, 1)
"""The program of the second has an optimizer on the servers."""


def program_of(name: str, seed: int) -> Program:
    return generate_for_codec(seed, SETTINGS[name], has_optimizer=seed == 1)


def depends_on_machine(program: Program) -> bool:
    return program.actions(p.SetCompression)[0].params["type"] in DEPENDS_ON_MACHINE


def recorded_programs() -> Iterator[tuple[str, Program]]:
    """Yield each program with its name in the record. Those for lossless pulls are recorded with plain ones."""
    for name in sorted(SETTINGS):
        for seed in SEEDS:
            yield f"{name}, seed {seed}", program_of(name, seed)
    for seed in BRIEF_SEEDS:
        yield f"lossless, seed {seed}", with_plain_pulls(generate_lossless(seed))


def record() -> dict[str, Any]:
    """Return the digests that the imported gradkv gives."""
    programs = {}
    for name, program in recorded_programs():
        if not depends_on_machine(program):
            with tempfile.TemporaryDirectory() as folder:
                run = Run(program, run_in_threads(program, Path(folder), Options()), Path(folder))
                findings = [finding for finding in check(run) if finding.fault is not Fault.EXTRA_DOWNLOAD]
                assert not findings, report(program, findings)
                programs[name] = digests(run)
    return programs


def main(tree: Path) -> None:
    if not Path(kvstore.__file__).is_relative_to(tree):
        # Start again with that tree first on the path. It lacks only this folder, which the second entry supplies.
        path = os.pathsep.join([str(tree), str(Path(__file__).parents[2])])
        assert os.environ.get("PYTHONPATH") != path, f"{tree} has no package kvstore"
        subprocess.run([sys.executable, "-P", __file__, str(tree)], env=os.environ | {"PYTHONPATH": path}, check=True)
        return

    logging.basicConfig(handlers=[logging.NullHandler()])
    lines = [f"  {json.dumps(name)}: {json.dumps(found)}" for name, found in record().items()]
    FIXTURE.write_text(f'{{"release": "{kvstore.__version__}", "programs": {{\n' + ",\n".join(lines) + "\n}}\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
