"""Finds the runnable programs of README.md and docs/, and runs one by the command in its first line."""

import ast
import builtins
import json
import re
import shlex
import textwrap

from tests.docs.markdown import BLOCK
from tests.launched import ROOT, TIMINGS, free_port, run, run_program

PAGES = [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]
COMMAND = re.compile(r"# (.+ train\.py)\n")


def is_runnable(code):
    """Return whether a block is a program: it names its command, or has several statements and no undefined name."""
    tree = ast.parse(code)
    used, defined = set(), set(dir(builtins))
    for node in ast.walk(tree):
        match node:
            case ast.Name(id=name, ctx=ast.Load()):
                used.add(name)
            case ast.Name(id=name) | ast.arg(arg=name) | ast.FunctionDef(name=name) | ast.ClassDef(name=name):
                defined.add(name)
            case ast.alias():
                defined.add(node.asname or node.name.partition(".")[0])
    return bool(COMMAND.match(code)) or (len(tree.body) > 2 and used <= defined)


def fenced_python(page):
    return [textwrap.dedent(text) for _, language, text, _ in BLOCK.findall(page.read_text()) if language == "python"]


def find_programs():
    """Yield the name and the code of each program. The second program of how_to/store.md is "how_to/store-2"."""
    for page in PAGES:
        name = page.relative_to(ROOT).with_suffix("").as_posix().removeprefix("docs/")
        for number, code in enumerate(filter(is_runnable, fenced_python(page)), start=1):
            yield f"{name}-{number}", code

    # This guide shows its second program only as replacements for the marked lines of the first.
    program, replacements = fenced_python(ROOT / "docs/how_to/lightning.md")
    for marked, line in zip(re.findall(".*# added", program), filter(None, replacements.splitlines()), strict=True):
        program = program.replace(marked, line)
    yield "how_to/lightning-local-steps", program


def run_with_probe(code, python, folder, kernels):
    """Run `code` as train.py in `folder`. Return the `Probe`'s report of each process, and the job's output.

    The command is the first that a comment names, or else `python train.py`. It must exit with 0. `python` is the
    command that stands for the interpreter, and the code can read it as `PYTHON`.
    """
    script = folder / "train.py"
    head = f"from tests.guides.probe import Probe; probe = Probe(); print = probe.print; PYTHON = {python}"
    script.write_text(f"{head}\n{code}\nprobe.write_report(globals())\n")

    command = [*COMMAND.findall(code), "python train.py"][0]
    options = {"folder": folder, "kernels": kernels, "ACCELERATE_USE_CPU": "1", "HF_HUB_OFFLINE": "1", **TIMINGS}
    options["KVSTORE_ALLOW_SAME_BATCHES"] = "0"
    match shlex.split(command):
        case ["python", _]:
            output = run(*python[1:], str(script), **options)
        case ["accelerate", "launch", *flags, _]:
            launch = ["-m", "accelerate.commands.launch", *flags, "--main_process_port", str(free_port())]
            output = run(*python[1:], *launch, "--no_python", *python, str(script), **options)
        case _:
            output = run_program(command, script, python, **options)
    return [json.loads(path.read_text()) for path in sorted(folder.glob("report.*.json"))], output
