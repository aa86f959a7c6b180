"""Runs a frozen program, and compares its results with recorded ones.

A folder of `programs/` has `train.py` as it was released, the modules that it imports, and `results.json`. It may have
`before.py`, which prepares the program's input, and `after.py`, which prints or checks further results. The three run
as one script, by the first command that their comments name, or else by `python train.py`.
"""

import json
import math
import re
import shlex
import shutil

from tests.launched import TIMINGS, free_port, run, run_program
from tests.released.guides import COMMAND

HEAD = "from tests.released.probe import Probe; probe = Probe(); print = probe.print; PYTHON = {python}\n"
TAIL = "probe.write_report(globals())\n"
COUNTS = ("steps", "batches", "samples")
DECIMAL = re.compile(r"-?\d+\.\d*")
ADAPTIVE = re.compile(r'"auto"|codec_hook\(\)|CompressionCallback\(\)|compress_gradients|average_shards')
"""Matches a program that leaves the codec or the length of its rounds to gradkv, which may choose differently later."""


def script_of(program):
    paths = (program / name for name in ("before.py", "train.py", "after.py"))
    return "".join(path.read_text() for path in paths if path.exists())


def start(command, python, folder, kernels):
    options = {"folder": folder, "kernels": kernels, "ACCELERATE_USE_CPU": "1", "HF_HUB_OFFLINE": "1", **TIMINGS}
    script = folder / "train.py"
    match shlex.split(command):
        case ["python", _]:
            return run(*python[1:], str(script), **options)
        case ["accelerate", "launch", *flags, _]:
            launch = ["-m", "accelerate.commands.launch", *flags, "--main_process_port", str(free_port())]
            return run(*python[1:], *launch, "--no_python", *python, str(script), **options)
    return run_program(command, script, python, **options)


def run_frozen(program, python, folder, kernels):
    """Run a program in `folder`. Return the version that its processes imported, its results, and the job's output."""
    code = script_of(program)
    shutil.copytree(program, folder, dirs_exist_ok=True)
    (folder / "train.py").write_text(HEAD.format(python=python) + code + TAIL)
    output = start([*COMMAND.findall(code), "python train.py"][0], python, folder, kernels)
    reports = [json.loads(path.read_text()) for path in sorted(folder.glob("report.*.json"))]
    (version,) = {report["version"] for report in reports}
    results = {name: [report[name] for report in reports] for name in (*COUNTS, "printed")}
    return version, results | {"distinct models": len({report["model"] for report in reports})}, output


def lines_agree(line, recorded, adaptive):
    """Return whether a line has the recorded words and integers, and the recorded decimals but for rounding.

    An adaptive program's loss may be lower, or up to a quarter higher.
    """
    if DECIMAL.sub("#", line) != DECIMAL.sub("#", recorded):
        return False
    pairs = zip(map(float, DECIMAL.findall(line)), map(float, DECIMAL.findall(recorded)), strict=True)
    if adaptive and "loss" in line:
        return all(now <= 1.25 * then + 0.002 for now, then in pairs)
    return all(math.isclose(now, then, rel_tol=0.002, abs_tol=0.00015) for now, then in pairs)


def differences(results, recorded, adaptive):
    """Yield a text for each result that differs from the recorded one."""
    for name in (*COUNTS, "distinct models"):
        if results[name] != recorded[name]:
            yield f"{name}: {results[name]}, but {recorded[name]} was recorded"
    for rank, (now, then) in enumerate(zip(results["printed"], recorded["printed"], strict=False)):
        if len(now) != len(then) or not all(lines_agree(*pair, adaptive) for pair in zip(now, then, strict=True)):
            yield f"rank {rank} printed {now}, but {then} was recorded"
