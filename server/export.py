"""`gradkv export`: writes out the files of the final model that a job has stored in its checkpoint directory."""

from __future__ import annotations

import hashlib
import re
import shlex
from collections.abc import Mapping
from pathlib import Path

import numpy as np

from kvstore.checkpoint.drafts import PLACEHOLDER
from kvstore.checkpoint.final import (
    FOLDER,
    PACK_BYTES,
    TRAINED,
    VERSION,
    Block,
    File,
    Manifest,
    Slice,
    latest_model,
    pack_path,
    trained_tensors,
    write_tensors,
)
from kvstore.checkpoint.finished import has_finished
from kvstore.checkpoint.format import atomic_write
from kvstore.checkpoint.periodic import PeriodicCheckpoint, complete, job_hash, latest_round, parts_in, run_of
from kvstore.errors import CheckpointError, ConfigError
from kvstore.migrations import final_weights
from kvstore.server.export_checkpoint import write_last_checkpoint
from kvstore.values.dtypes import NDArray

_FOLDERS = (FOLDER, final_weights.FOLDER)
"""The subfolders of a checkpoint directory that may hold the final model: the current one, and that of version 1."""
_NOT_SENT = "the script did not get as far as sending its final files"
_COMPANION_FILES = {"tokenizer": r"tokenizer|vocab|\.model$", "processor": r"processor"}
"""A pattern that matches the name of at least one file of each companion of a model."""


def export(directory: Path, output: Path, strict: bool = False, last_checkpoint: bool = False) -> str:
    """Write the final model in a checkpoint directory to `output`, and return a message that describes it.

    Args:
        directory: The job's checkpoint directory, or the subfolder that holds its final model.
        output: A new or empty directory.
        strict: Also demand the tokenizer or processor that the model needs.
        last_checkpoint: Write the weights of the last periodic checkpoint instead.

    Raises:
        CheckpointError: There is no model, or it is not the verified final one, or `strict` finds that it lacks a
            companion. Whatever the job has stored is still written.
        ConfigError: One of the paths is wrong.
    """
    if output.exists() and any(path.name != PLACEHOLDER for path in output.iterdir()):
        raise ConfigError(f"{output} is not empty: choose a new directory for the model")

    # The user may have passed the final model's subfolder instead of the checkpoint directory.
    if directory.name in _FOLDERS and not any((directory / name).is_dir() for name in _FOLDERS):
        directory = directory.parent
    if not directory.is_dir():
        raise ConfigError(f"{directory} does not exist: pass the job's --checkpoint-dir, on its first machine")

    if last_checkpoint:
        manifest = write_last_checkpoint(directory, output)
        text = f"wrote to {output} the last checkpoint, with {manifest.source}{_how_to_load(output)}"
        if manifest.problem:
            text += f". This model is incomplete, because {manifest.problem}. Resume the job to get all of it"
            raise CheckpointError(text, path=str(directory))
    else:
        manifest, text = _write_final_model(directory, output)

    if lacking := _lacking_companions(manifest, output):
        text += f". It has no {' or '.join(lacking)}: copy that from your base model, or add it with register_export"
        if strict:
            raise CheckpointError(text, path=str(directory))
    return text


def _write_final_model(directory: Path, output: Path) -> tuple[Manifest, str]:
    """Write the stored final model to `output`, and return its manifest and the message that describes it.

    Raises `CheckpointError` afterwards if it is not the verified final model.
    """
    # Version 1 of the format has a folder of its own.
    final, manifest = _model_in(directory)
    is_version_1 = final.folder.name == final_weights.FOLDER
    manifest = final_weights.export(final, output) if is_version_1 else _write_files(final, manifest, output)

    # The *floor* is the fallback model, which is stored in case the script does not send its final files.
    if manifest.is_floor:
        what = f"the weights of the last round (round {final.round}), without a tokenizer or a best model"
    else:
        what = f"what the job saved when it finished, after round {final.round}"
    text = f"wrote to {output} {what}: {manifest.source}{_how_to_load(output)}"

    problem = manifest.problem or (_NOT_SENT if manifest.is_floor else "")
    if (latest := latest_round(directory)) > final.round:
        problem = f"the job has since continued to round {latest} without finishing"
    if problem:
        raise CheckpointError(
            f"{text}. This is NOT the verified final model, because {problem}. Take the script's own copy if it has "
            f"saved one. Otherwise keep {directory}, remove the cause and run the job's `launch` command again, which "
            "resumes training from its last checkpoint. `gradkv export --last-checkpoint` gives that checkpoint",
            path=str(directory),
        )
    return manifest, text


def describe_final(directory: Path, job: str) -> str:
    """Return the sentence of a job's closing line that says whether and how its model can be exported.

    It reads the latest manifest, and names the `gradkv export` command. If the stored model is only the last round's
    weights, or has a problem, the sentence advises keeping the script's own copy.

    Return "" if the checkpoint directory has no final model of the job with the id `job`.
    """
    found = latest_model(directory / FOLDER)
    if found is None or run_of(found[0]) != job_hash(job):
        return ""

    _, manifest = found
    command = f"`gradkv export {shlex.quote(str(directory))} NEW_DIR`"
    if not manifest.files:
        return f"Keep your script's own copy of the model: `gradkv export` cannot write it, because {manifest.problem}"
    if manifest.is_floor or manifest.problem:
        stored = "the weights of the last round" if manifest.is_floor else "the model at the end of training"
        return (
            f"The first machine has {stored}, which {command} writes. Keep any copy that your script has saved, "
            f"because {manifest.problem or _NOT_SENT}"
        )
    return f"The first machine has the model: {command} writes its files"


def _how_to_load(output: Path) -> str:
    """Return the sentence that says how to load the bare trained tensors in `output`, or "" if it has none."""
    if not (output / TRAINED).exists():
        return ""
    return (
        ". Build the model as your script does, load any other weights, and call "
        f"model.load_state_dict(safetensors.torch.load_file({str(output / TRAINED)!r}), strict=False)"
    )


def _lacking_companions(manifest: Manifest, output: Path) -> list[str]:
    """Return the companions that the model in `output` needs, and of which it has no file."""
    names = [path.name for path in output.rglob("*")]
    present = {kind for kind, pattern in _COMPANION_FILES.items() if any(re.search(pattern, name) for name in names)}

    # An earlier version does not say which companion a model of transformers or PEFT needs, so either will do.
    if manifest.version < VERSION and not present and {"config.json", "adapter_config.json"} & set(names):
        return list(_COMPANION_FILES)
    return [kind for kind in manifest.companions if kind not in present]


def _write_files(final: PeriodicCheckpoint, manifest: Manifest, output: Path) -> Manifest:
    """Assemble the manifest's files in `output`, and return a manifest that describes what was written.

    If it lists no files, or one is damaged, write the trained tensors of `final` to a safetensors file instead.
    """
    values = trained_tensors(final.read())
    output.mkdir(parents=True, exist_ok=True)
    try:
        for file in manifest.files:
            _assemble(file, final.folder, manifest.inline, values, output / file.path)
    except CheckpointError as error:
        # This manifest has no files, so the fallback below applies.
        manifest = Manifest(VERSION, problem=str(error))
    if not manifest.files:
        write_tensors(output / TRAINED, values)
        manifest.source = "only the trained tensors of the last round, without buffers"
    elif manifest.version < VERSION and (unverified := final_weights.unverified_tensors(manifest, values)):
        if not (output / TRAINED).exists():
            write_tensors(output / TRAINED, unverified)
        manifest.problem = manifest.problem or f"the saved files do not have the trained values of {min(unverified)!r}"
    return manifest


def _assemble(file: File, folder: Path, inline: bytes, values: Mapping[str, NDArray], path: Path) -> None:
    """Write `file` to `path` by concatenating its pieces, which `_read_piece` reads.

    If the SHA-256 digest does not match, raise `CheckpointError` and leave `path` unchanged.
    """
    digest = hashlib.sha256()
    path.parent.mkdir(parents=True, exist_ok=True)
    with atomic_write(path) as target:
        for piece in file.pieces:
            data = _read_piece(piece, folder, inline, values)
            digest.update(data.data)
            target.write(data.data)
        if digest.hexdigest() != file.digest:
            raise CheckpointError(f"the pieces of {file.path} in {folder} are damaged")


def _read_piece(piece: Slice | Block | str, folder: Path, inline: bytes, values: Mapping[str, NDArray]) -> NDArray:
    """Return the bytes of one piece of a model file, as a uint8 array.

    A string names a block file in `folder`. A `Slice` is a byte range of a key's array in `values`. A `Block` is a byte
    range of a pack file in `folder`, or of the manifest's `inline` data if it names no pack.
    """
    if isinstance(piece, str):
        return np.fromfile(folder / f"block-{piece}", np.uint8)

    source_bytes: NDArray
    if isinstance(piece, Slice):
        source_bytes = values.get(str(piece.key), np.empty(0)).reshape(-1).view(np.uint8)
    elif piece.pack:
        with pack_path(folder, piece.pack).open("rb") as pack:
            pack.seek(piece.start)
            return np.frombuffer(pack.read(min(piece.stop - piece.start, PACK_BYTES)), np.uint8)
    else:
        source_bytes = np.frombuffer(inline, np.uint8)
    return source_bytes[piece.start : piece.stop]


def _model_in(directory: Path) -> tuple[PeriodicCheckpoint, Manifest]:
    """Return the latest final model in a checkpoint directory, with its manifest.

    The current folder is tried first, and then that of version 1.

    If there is none, raise `CheckpointError` with advice that depends on what the directory holds.
    """
    for name in _FOLDERS:
        if found := latest_model(directory / name):
            return found

    # There is no final model, so find out why.
    periodic = complete(parts_in(directory))
    if takeovers := sorted(directory.glob("takeover-*")):
        advice = f"Another machine has taken this job over: pass {' or '.join(map(str, takeovers))}"
    elif not periodic:
        advice = "Pass the job's --checkpoint-dir, on its first machine"
    elif has_finished(periodic[-1]):
        advice = (
            "This job has finished without them, so take the model that its script has saved. Before 0.9.0, a job "
            "kept only models of transformers and PEFT. --last-checkpoint gives the weights of its last checkpoint"
        )
    else:
        advice = (
            "If the job has stopped, and no other machine has taken it over, run its `launch` command again: it "
            "resumes from its last checkpoint. To get that checkpoint's weights instead, add --last-checkpoint"
        )
    raise CheckpointError(
        f"{directory} has no final weights. A job with local steps writes them when it has finished. {advice}",
        path=str(directory),
    )
