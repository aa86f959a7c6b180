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
from kvstore.values.dtypes import NDArray

_FOLDERS = (FOLDER, final_weights.FOLDER)
"""The subfolders of a checkpoint directory that may hold the final model: the current one, and that of version 1."""
_NOT_SENT = "the script did not get as far as sending its final files"


def export(directory: Path, output: Path, strict: bool = False) -> str:
    """Write the final model in a checkpoint directory to `output`, and return a message that describes it.

    The message ends with a warning if this is not the model that the script saves, as when the job did not finish.

    Args:
        directory: The job's checkpoint directory, or the subfolder that holds its final model.
        output: A new or empty directory.
        strict: Raise `CheckpointError` instead of returning a warning. The model is still written.

    Raises:
        CheckpointError: There is no model. Or its files are damaged, and `output` has only the trained tensors.
        ConfigError: One of the paths is wrong.
    """
    if output.exists() and any(path.name != PLACEHOLDER for path in output.iterdir()):
        raise ConfigError(f"{output} is not empty: choose a new directory for the model")

    # The user may have passed the final model's subfolder instead of the checkpoint directory.
    if directory.name in _FOLDERS and not any((directory / name).is_dir() for name in _FOLDERS):
        directory = directory.parent
    if not directory.is_dir():
        raise ConfigError(f"{directory} does not exist: pass the job's --checkpoint-dir, on its first machine")

    # Version 1 of the format has a folder of its own.
    final, manifest = _model_in(directory)
    is_version_1 = final.folder.name == final_weights.FOLDER
    manifest = final_weights.export(final, output) if is_version_1 else _write_files(final, manifest, output)

    # The *floor* is the fallback model, which has only the last round's weights and is stored in case the script does
    # not send its final files.
    text = _describe_files(manifest, final.round, output)
    problem = manifest.problem or (_NOT_SENT if manifest.is_floor else "")
    if (latest := latest_round(directory)) > final.round:
        problem = f"the job has since continued to round {latest} without finishing"
    if not problem:
        return text

    text += (
        f". WARNING: this export is NOT the model that your script saves, because {problem}. Take the script's own "
        f"copy if it has saved one. Otherwise keep {directory}, remove the cause and run the job's `launch` command "
        "again, which resumes training from its last checkpoint"
    )

    # A manifest without files means that only the bare tensors were written, which is an error even without `strict`.
    if strict or not (manifest.files or is_version_1):
        raise CheckpointError(text, path=str(directory))
    return text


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


def _describe_files(manifest: Manifest, round: int, output: Path) -> str:
    """Return the message that says which model was written to `output`, after which round, and from what source.

    It adds how to load bare trained tensors, or that the files include no tokenizer.
    """
    # A floor is the fallback model, which the job stores in case the script does not send its final files.
    if manifest.is_floor:
        text = f"wrote to {output} the weights of the last round (round {round}), without a tokenizer or a best model"
        text += f": {manifest.source}"
    else:
        text = f"wrote to {output} what the job saved when it finished, after round {round}: {manifest.source}"

    lacks_tokenizer = not any(re.search("tokenizer|processor", file.path) for file in manifest.files)
    if (output / TRAINED).exists():
        text += (
            ". Build the model as your script does, and call "
            f"model.load_state_dict(safetensors.torch.load_file({str(output / TRAINED)!r}), strict=False)"
        )
    elif manifest.files and lacks_tokenizer and not manifest.is_floor:
        text += ". It has no tokenizer or processor, which a script can add with register_export"
    return text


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
        # This manifest has no files, so the fallback below applies. Its first argument is the format's version.
        manifest = Manifest(3, problem=str(error))
    if not manifest.files:
        write_tensors(output / TRAINED, values)
        manifest.source = "only the trained tensors of the last round, without buffers"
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
