"""Runs the `gradkv launch` and `gradkv join` that a section of a guide prints."""

import os
import re
import shlex
import sys
from contextlib import chdir
from pathlib import Path

from tests.launched import ROOT, Commands, finish_all, reserved_port


def run_printed_job(page, heading, folders, **variables):
    """Return the outputs of the two machines, each of which works in one of `folders`. The address becomes loopback."""
    section = (ROOT / "docs/how_to" / page).read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    [lines] = re.findall(r"^gradkv launch (.*) -- (.*)\ngradkv join TOKEN -- (.*)", section, re.MULTILINE)
    options, launched, joined = (shlex.split(line, comments=True) for line in lines)
    variables["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    with reserved_port() as port, Commands() as commands:
        commands.LIMIT = 240
        options[options.index("--host") + 1] = f"127.0.0.1:{port}"
        with chdir(folders[0]):
            first = commands.start_launcher(options, launched, **variables)
        with chdir(folders[1]):
            other = commands.start_joiner(first.token, joined, **variables)
        return finish_all([first, other])
