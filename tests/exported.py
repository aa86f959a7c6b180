"""Runs `gradkv export`, and reads its results."""

from pathlib import Path

from click.testing import CliRunner

from kvstore.server.cli import cli


def export(folder, output=None, code=0):
    """Return the command's output as one line. By default it writes to `folder / "model"`."""
    result = CliRunner().invoke(cli, ["export", str(folder), str(output or folder / "model")])
    assert result.exit_code == code, result.output
    return " ".join(result.output.split())


def files_in(folder):
    return {str(path.relative_to(folder)): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def uploaded_bytes(folder):
    return sum(path.stat().st_size for path in folder.glob("gradkv-final/block-*"))
