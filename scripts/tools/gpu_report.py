"""Runs the tests and the kernel benchmark on this machine's GPUs, and prints a report to paste into an issue.

    pip install -e '.[test]'       # in the environment that has your PyTorch or CuPy
    python scripts/tools/gpu_report.py

The report goes to standard output, progress to standard error. The exit code is 0 only if there is a GPU, tests ran on
it, and nothing failed.
"""

from __future__ import annotations

import importlib
import platform
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

import click

ROOT = Path(__file__).resolve().parents[2]
BENCHMARK = ROOT / "scripts" / "bench" / "kernels.py"
LIMIT = 1800.0  # seconds for the tests, and for each benchmark
SHOWN = 20  # failures that are listed, and last lines of a program that failed


class Library(NamedTuple):
    """What an array library finds. `device`: the benchmark's name for its first GPU; '' if it finds none."""

    lines: list[str]
    device: str = ""


class Section(NamedTuple):
    title: str
    lines: list[str]
    passed: bool = True


def probe_torch() -> Library:
    torch = importlib.import_module("torch")
    build = f"ROCm {torch.version.hip}" if torch.version.hip else f"CUDA {torch.version.cuda or 'none'}"
    lines = [f"torch {torch.__version__}, {build}"]
    if torch.cuda.is_available():
        for number in range(torch.cuda.device_count()):
            gpu = torch.cuda.get_device_properties(number)
            lines.append(f"  cuda:{number} {gpu.name}, {gpu.major}.{gpu.minor}, {gpu.total_memory / 2**30:.0f} GiB")
        return Library(lines, "cuda")
    return Library([*lines, "  mps"], "mps") if torch.backends.mps.is_available() else Library([*lines, "  no GPU"])


def probe_cupy() -> Library:
    cupy = importlib.import_module("cupy")
    runtime = cupy.cuda.runtime
    names = [runtime.getDeviceProperties(number)["name"].decode() for number in range(runtime.getDeviceCount())]
    lines = [f"cupy {cupy.__version__}, runtime {runtime.runtimeGetVersion()}, driver {runtime.driverGetVersion()}"]
    return Library([*lines, *(f"  {number} {name}" for number, name in enumerate(names))], "cupy" if names else "")


def find_libraries() -> list[Library]:
    """Ask PyTorch and CuPy for their GPUs. A library that is missing or broken becomes a line of the report."""
    found = []
    for name, probe in (("torch", probe_torch), ("cupy", probe_cupy)):
        try:
            found.append(probe())
        except Exception as error:  # a missing driver raises the library's own errors
            missing = isinstance(error, ModuleNotFoundError) and error.name == name
            found.append(Library([f"{name}: {'not installed' if missing else f'{type(error).__name__}: {error}'}"]))
    return found


def versions() -> list[str]:
    code, commit = run(["git", "describe", "--always", "--dirty"])
    packages = []
    for name in ("gradkv", "numpy", "numba"):
        with suppress(metadata.PackageNotFoundError):
            packages.append(f"{name} {metadata.version(name)}")
    system = f"Python {platform.python_version()}, {platform.platform()}"
    return [f"commit {'unknown' if code else commit[0]}", ", ".join(packages), system]


def run(command: Sequence[str | Path]) -> tuple[int, list[str]]:
    """Return the exit code and the lines of output of a program."""
    try:
        done = subprocess.run(
            command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace",
            timeout=LIMIT, check=False,
        )  # fmt: skip
    except (OSError, subprocess.TimeoutExpired) as error:
        return 1, [str(error)]
    return done.returncode, done.stdout.splitlines()


def files_with_gpu_tests() -> list[Path]:
    """Return where the mark `gpu` is given. Other tests are not collected, as they need further packages."""
    marked = [path for path in (ROOT / "tests").rglob("*.py") if "pytest.mark.gpu" in path.read_text("utf-8")]
    folders = [path.parent for path in marked if not path.name.startswith("test_")]  # fixtures for their tests
    paths = {*folders, *(path for path in marked if path.name.startswith("test_"))}
    return sorted(path for path in paths if paths.isdisjoint(path.parents))


def run_tests(paths: Sequence[Path]) -> Section:
    """Run the tests marked `gpu`. Skipped ones are counted by their reason, and prove nothing."""
    with tempfile.TemporaryDirectory() as folder:
        results = Path(folder) / "results.xml"
        code, output = run([sys.executable, "-m", "pytest", "-q", "-m", "gpu", f"--junit-xml={results}", *paths])
        if not results.exists():
            return Section(
                "Tests", [*output[-SHOWN:], "pytest did not finish; it needs pip install -e '.[test]'"], False
            )
        cases = list(ElementTree.parse(results).iter("testcase"))
    passed, failures, skipped = 0, [], Counter[str]()
    for case in cases:
        if problems := [*case.iter("failure"), *case.iter("error")]:
            reason = problems[0].get("message", "").partition("\n")[0]
            failures.append(f"FAILED {case.get('classname')}::{case.get('name')}: {reason[:200]}")
        elif (skip := case.find("skipped")) is not None:
            skipped[skip.get("message", "")] += 1
        else:
            passed += 1
    lines = [f"{passed} passed, {len(failures)} failed, {skipped.total()} skipped", *failures[:SHOWN]]
    lines += [f"skipped {count}: {reason}" for reason, count in skipped.most_common()]
    if not failures and (code or not passed):
        lines += output[-SHOWN:] if code else ["no test ran on a GPU"]
    return Section("Tests", lines, code == 0 and passed > 0)


def run_benchmark(device: str, elements: int) -> Section:
    code, output = run([sys.executable, BENCHMARK, "--device", device, "--elements", str(elements)])
    return Section(f"Kernel benchmark, {device}", output[-SHOWN:] if code else output, code == 0)


@click.command()
@click.option("--elements", default=2**24, show_default=True, help="float32 elements of the benchmark's gradient")
def main(elements: int) -> None:
    """Run the tests and the kernel benchmark on this machine's GPUs, and print a report."""
    libraries = find_libraries()
    sections = [Section("Versions and devices", versions() + [line for found in libraries for line in found.lines])]
    if devices := [found.device for found in libraries if found.device]:
        click.echo("running the tests, which takes some minutes", err=True)
        sections.append(run_tests(files_with_gpu_tests()))
        for device in devices:
            click.echo(f"running the benchmark on {device}", err=True)
            sections.append(run_benchmark(device, elements))
    passed = bool(devices) and all(section.passed for section in sections)
    click.echo(f"## gradkv on a GPU: {'passed' if passed else 'FAILED' if devices else 'NO GPU FOUND'}")
    for section in sections:
        text = "\n".join(section.lines)
        click.echo(f"\n### {section.title}{'' if section.passed else ': FAILED'}\n\n```text\n{text}\n```")
    if not devices:
        click.echo("\nNothing was run: neither PyTorch nor CuPy finds a GPU. Check the driver, the library's build and")
        click.echo("CUDA_VISIBLE_DEVICES.")
    sys.exit(0 if passed else 1)


if __name__ == "__main__":
    main()
