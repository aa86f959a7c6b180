"""Installs each tool into an environment of its own, adds gradkv, and runs the scenario there."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

import click

from scripts.tools.unchanged.scenario import run
from scripts.tools.unchanged.tools import ROOT, TOOLS, Tool


def uv(*arguments: str | Path) -> str:
    return subprocess.check_output([sys.executable, "-m", "uv", *arguments], text=True)


def install(tool: Tool, environment: Path) -> Path:
    """Install the tool and then gradkv into `environment`, and return its Python."""
    python = environment / "bin" / "python"
    if not python.exists():
        uv("venv", "--python", sys.executable, environment)
    overrides = environment / "overrides.txt"
    overrides.write_text("\n".join(tool.overrides))
    uv("pip", "install", "--quiet", "--python", python, "--overrides", overrides, *tool.packages)
    freeze = ("pip", "freeze", "--python", python, "--exclude-editable")
    before = set(uv(*freeze).splitlines())
    uv("pip", "install", "--quiet", "--python", python, "--editable", ROOT)
    if changed := before - set(uv(*freeze).splitlines()):
        raise click.ClickException(f"installing gradkv has replaced {', '.join(sorted(changed))}")
    print(*sorted(line for line in before if line.startswith(("torch=", "transformers=", "accelerate="))))
    return python


@click.command()
@click.argument("directory", type=click.Path(file_okay=False, resolve_path=True, path_type=Path))
@click.argument("names", nargs=-1, type=click.Choice(list(TOOLS)))
def main(directory: Path, names: tuple[str, ...]) -> None:
    """Run these tools, or all. DIRECTORY keeps their environments, of up to 10 GB each, and the jobs' output."""
    for name in names or TOOLS:
        python = install(TOOLS[name], directory / name)
        folder = Path(tempfile.mkdtemp(prefix=f"{name}-job-", dir=directory))
        print(f"{name}: {run(TOOLS[name], python, folder)}")


if __name__ == "__main__":
    main()
