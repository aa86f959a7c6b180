"""`gradkv export`: writes the files of the final model in a checkpoint directory."""

from __future__ import annotations

import hashlib
import re
import shlex
from collections.abc import Mapping
from pathlib import Path

import numpy as np

from kvstore.checkpoint.drafts import PLACEHOLDER
from kvstore.checkpoint.final import FOLDER, TRAINED, File, Manifest, block_path, latest_final, read_manifest
from kvstore.checkpoint.finished import has_finished
from kvstore.checkpoint.format import replaced, safetensors_layout
from kvstore.checkpoint.periodic import PeriodicCheckpoint, complete, latest_round, parts_in, short_name
from kvstore.compat import final_weights
from kvstore.errors import CheckpointError, ConfigError
from kvstore.values.dtypes import NDArray
from kvstore.values.state import VALUE

_FOLDERS = (FOLDER, final_weights.FOLDER)


def export(directory: Path, output: Path) -> str:
    """Write the model, and return a message about it.

    Raises:
        CheckpointError: there is no model. Or it is not the script's, and `output` has as much as the job has kept.
        ConfigError: one of the paths is wrong.
    """
    if output.exists() and any(path.name != PLACEHOLDER for path in output.iterdir()):
        raise ConfigError(f"{output} is not empty: choose a new directory for the model")
    if directory.name in _FOLDERS and not any((directory / name).is_dir() for name in _FOLDERS):
        directory = directory.parent
    if not directory.is_dir():
        raise ConfigError(f"{directory} does not exist: pass the job's --checkpoint-dir, on its first machine")
    final = _final_in(directory)
    checkpoint = final.read()
    if final.folder.name != FOLDER and final_weights.DESCRIPTION not in checkpoint.registered:
        raise CheckpointError(f"{final} is a periodic one: the job has no final weights", path=str(directory))
    values = {str(key): np.asarray(arrays[VALUE]) for key, arrays in checkpoint.arrays.items()}

    output.mkdir(parents=True, exist_ok=True)
    if final.folder.name == FOLDER:
        manifest = _write_files(final, values, output)
    else:
        manifest = _write_version_1(bytes(checkpoint.registered[final_weights.DESCRIPTION]), values, output)
    if (latest := latest_round(directory)) > final.round:
        manifest.problem = f"the job has since trained on to round {latest} without finishing"

    text = f"wrote to {output} what the job saved when it finished, after round {final.round}: {manifest.source}"
    if (output / TRAINED).exists():
        text += (
            ". Build the model as your script does, and call "
            f"model.load_state_dict(safetensors.torch.load_file({str(output / TRAINED)!r}), strict=False)"
        )
    elif manifest.files and not any(re.search("tokenizer|processor", file.path) for file in manifest.files):
        text += ". It has no tokenizer or processor, which a script can add with register_export"
    if manifest.problem:
        raise CheckpointError(
            f"this export is NOT the model that your script saves, because {manifest.problem}. Take the script's own "
            f"copy, or keep {directory} and run the job's `launch` command again, which resumes it. The export {text}",
            path=str(directory),
        )
    return text


def describe_final(directory: Path, job: str) -> str:
    """Say where this job's model is, for its closing line. Return '' if the directory has none of this job."""
    final = latest_final(directory / FOLDER)
    if final is None or final.job != short_name(job):
        return ""
    if problem := read_manifest(final).problem:
        return f"Keep your script's own copy of the model: `gradkv export` cannot give it, because {problem}"
    return f"The first machine has the model: `gradkv export {shlex.quote(str(directory))} NEW_DIR` writes its files"


def _write_files(final: PeriodicCheckpoint, values: Mapping[str, NDArray], output: Path) -> Manifest:
    manifest = read_manifest(final)
    try:
        for file in manifest.files:
            _assemble(file, final, values, output / file.path)
    except CheckpointError as error:
        manifest = Manifest(2, problem=str(error))
    if not manifest.files:
        _write_tensors(output / TRAINED, values)
        manifest.source = "only the trained tensors of the last round, without buffers"
    return manifest


def _assemble(file: File, final: PeriodicCheckpoint, values: Mapping[str, NDArray], path: Path) -> None:
    digest = hashlib.sha256()
    path.parent.mkdir(parents=True, exist_ok=True)
    with replaced(path) as target:
        for piece in file.pieces:
            if isinstance(piece, str):
                data = np.fromfile(block_path(final, piece), np.uint8)
            else:
                data = values.get(str(piece.key), np.empty(0)).reshape(-1).view(np.uint8)[piece.start : piece.stop]
            digest.update(data.data)
            target.write(data.data)
        if digest.hexdigest() != file.digest:
            raise CheckpointError(f"the pieces of {file.path} in {final.folder} are damaged")


def _write_version_1(data: bytes, values: Mapping[str, NDArray], output: Path) -> Manifest:
    description = final_weights.Description.decode(data)
    name, tensors = description.weights_file(values)
    _write_tensors(output / name, tensors)
    if name != TRAINED:
        for config, text in description.configs.items():
            (output / config).write_text(text, encoding="utf-8")
    source = (
        "the trained tensors of the last round. The job ran with 0.8.0, which kept no tokenizer, no resized embeddings "
        "and no best model"
    )
    return Manifest(2, [], source, f"it lacks {description.missing[0]!r}" if description.missing else "")


def _write_tensors(path: Path, tensors: Mapping[str, NDArray]) -> None:
    header, ordered = safetensors_layout(tensors, {"format": "pt"})
    with replaced(path) as file:
        file.write(header)
        for _, array in ordered:
            file.write(array.reshape(-1).view(np.uint8).data)


def _final_in(directory: Path) -> PeriodicCheckpoint:
    for name in _FOLDERS:
        if final := latest_final(directory / name):
            return final
    periodic = complete(parts_in(directory))
    if takeovers := sorted(directory.glob("takeover-*")):
        advice = f"Another machine has taken this job over: pass {' or '.join(map(str, takeovers))}"
    elif not periodic:
        advice = "Pass the job's --checkpoint-dir, on its first machine"
    elif has_finished(periodic[-1]):
        advice = (
            "This job has finished without them, so take the model that its script has saved. Before 0.9.0, a job "
            "kept only models of transformers and PEFT"
        )
    else:
        advice = (
            "If the job has stopped, and no other machine has taken it over, run its `launch` command again: it "
            "resumes from its last checkpoint"
        )
    raise CheckpointError(
        f"{directory} has no final weights. A job with local steps writes them when it has finished. {advice}",
        path=str(directory),
    )
