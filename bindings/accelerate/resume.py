"""Finds the directory that `accelerator.load_state` would load, and what an interrupted `save_state` has left out."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from kvstore.bindings.accelerate import internals
from kvstore.bindings.frameworks.incomplete import is_truncated


def directory_to_load(accelerator: Any, input_dir: Any) -> Path | None:
    """Return the directory that `load_state(input_dir)` would load, or None if this machine has none.

    Without `input_dir`, that is the automatically named checkpoint with the highest number.
    """
    if input_dir is not None:
        directory = Path(input_dir).expanduser()
        return directory if directory.is_dir() else None

    if not accelerator.project_configuration.automatic_checkpoint_naming:
        return None
    checkpoints = Path(accelerator.project_dir, "checkpoints").glob("*")
    return max(checkpoints, key=lambda path: number_in(path) or 0, default=None)


def number_in(directory: Path) -> int | None:
    """Return the first number in a directory's name, such as a step or an epoch, or None if it has no digit."""
    match = re.search("[0-9]+", directory.name)
    return None if match is None else int(match.group())


def find_flaw(accelerator: Any, directory: Path) -> str | None:
    """Return a message that names a missing or truncated file which `load_state` needs, or None if there is none.

    It checks the files of the prepared models, optimizers and schedulers, of custom objects and of the scaler. The
    models' files are skipped under FSDP2, or if the script has load hooks of its own.
    """
    prepared = internals.prepared(accelerator)
    needed = []
    if internals.uses_fsdp2(accelerator):
        # The optimizer is saved after the model, as one file or as shards whose index is written last.
        needed.append("optimizer_0/.metadata" if (directory / "optimizer_0").is_dir() else "optimizer.bin")
    else:
        # The script's hooks may load the models from other files.
        if not internals.has_load_hooks_of_script(accelerator):
            for name in _numbered("model", ".safetensors", len(prepared.models)):
                # Without safetensors, accelerate writes "pytorch_model.bin" instead.
                pickle_name = "pytorch_" + name.replace(".safetensors", ".bin")
                is_pickled = (directory / pickle_name).exists() and not (directory / name).exists()
                needed.append(pickle_name if is_pickled else name)
        needed += _numbered("optimizer", ".bin", len(prepared.optimizers))

    needed += _numbered("scheduler", ".bin", len(prepared.schedulers))
    needed += [f"custom_checkpoint_{number}.pkl" for number in range(len(internals.custom_objects(accelerator)))]
    if accelerator.scaler is not None:
        needed.append("scaler.pt")

    for name in needed:
        if not (directory / name).exists() or is_truncated(directory / name):
            return f"{directory} is incomplete ({name} is missing or truncated)"
    return None


def _numbered(stem: str, suffix: str, count: int) -> list[str]:
    """Return accelerate's file names for `count` objects of one kind, such as "optimizer.bin", "optimizer_1.bin"."""
    return [f"{stem}_{number}{suffix}" if number else stem + suffix for number in range(count)]
