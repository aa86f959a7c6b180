"""Finds the runnable programs of README.md and docs/, and copies the new ones into `programs/`."""

import ast
import builtins
import re
import textwrap
from itertools import count
from pathlib import Path

from tests.docs.markdown import BLOCK
from tests.launched import ROOT

PROGRAMS = Path(__file__).with_name("programs")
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


def identity(code):
    """Return a program's command and syntax tree. Other comments, the layout and the command's alias do not count."""
    command = COMMAND.match(code)
    return command and command[1].replace("kvstore-server", "gradkv"), ast.dump(ast.parse(code))


def new_programs(root=ROOT, programs=PROGRAMS):
    """Yield the page and the text of each program that is not frozen yet."""
    known = {identity(path.read_text()) for path in programs.glob("*/*.py")}
    for page in sorted([*root.glob("README.md"), *root.glob("docs/**/*.md")]):
        blocks = BLOCK.findall(page.read_text())
        for code in (textwrap.dedent(text) for _, language, text, _ in blocks if language == "python"):
            if is_runnable(code) and identity(code) not in known:
                known.add(identity(code))
                yield page, code


def freeze(root=ROOT, programs=PROGRAMS):
    for page, code in new_programs(root, programs):
        folders = (programs / f"{page.stem.lower()}_{number}" for number in count(1))
        folder = next(folder for folder in folders if not folder.exists())
        folder.mkdir()
        (folder / "train.py").write_text(code)
