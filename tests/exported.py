"""Runs `gradkv export`, and reads its results."""

from pathlib import Path

from click.testing import CliRunner

from kvstore.checkpoint.final import latest_model
from kvstore.server.cli import cli


def export(folder, output=None, code=0, strict=False, last_checkpoint=False):
    """Return the command's output as one line. By default it writes to `folder / "model"`."""
    options = ["--strict"] * strict + ["--last-checkpoint"] * last_checkpoint
    result = CliRunner().invoke(cli, ["export", *options, str(folder), str(output or folder / "model")])
    assert result.exit_code == code, result.output
    return " ".join(result.output.split())


def files_in(folder):
    return {str(path.relative_to(folder)): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def packs_in(folder):
    return sorted(folder.glob("gradkv-final/pack-*"))


def uploaded_bytes(folder):
    """Return the size of all that the stored model has besides the servers' own tensors."""
    _, manifest = latest_model(folder / "gradkv-final")
    return len(manifest.inline) + sum(path.stat().st_size for path in packs_in(folder))
