"""The files `codec_hook.MODEL.RANK.safetensors` that `Compressor` adds to a framework's checkpoint.

No rank waits for another to save. So a file that is replaced is kept as a previous version
(`kvstore/checkpoint/versions.py`), until every rank in the directory has a file of a later step.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from kvstore.bindings.torch.checkpoint.serialize import deserialize, save_states
from kvstore.checkpoint.format import MAX_HEADER
from kvstore.checkpoint.layouts import staged
from kvstore.checkpoint.versions import current_name, discard, previous_in, previous_versions, supersede, versions
from kvstore.errors import CheckpointError
from kvstore.migrations.torch_files import load_pickled

FILE_VERSION = 1
SHARES_DATA = "shares_data"
"""The entry that marks the saved state of a job that divides its data. Other jobs' states lack it."""


class _Label(NamedTuple):
    """The step and the number of ranks that a hook file records. They are equal in the files of one checkpoint.

    `step` is None in the files of earlier releases.
    """

    step: int | None
    ranks: int


class HookFiles:
    """The hook files of one model in a directory. `number` distinguishes the model from others there."""

    def __init__(self, directory: Path, number: int) -> None:
        """Keep the directory and the prefix of the model's file names. Nothing is read or created."""
        self._directory = directory
        self._prefix = f"codec_hook.{number}"

    def write(self, rank: int, state: Mapping[str, Any], shards: int, shares_data: bool = False) -> None:
        """Save the hook's `state` as this rank's file, and delete previous versions that are no longer needed.

        The directory is created if necessary, and an existing file becomes a previous version. `shards` is the number
        of processes over which FSDP2 shards a replica, and `shares_data` says that the job divides the data.
        Raises CheckpointError.
        """
        file = self._file(rank)
        step = max((parameter["round"] for parameter in state["parameters"].values()), default=0)
        saved = {"version": FILE_VERSION, "hook": state, "shards": shards, "step": step}
        if shares_data:
            saved[SHARES_DATA] = True

        # Write under a temporary name first, so that an interruption leaves the old file intact.
        try:
            self._directory.mkdir(parents=True, exist_ok=True)
            save_states(saved, staged(file))
            supersede(staged(file), file)
        except OSError as error:
            raise CheckpointError(f"{file} cannot be written: {error}", path=str(file)) from error
        finally:
            discard([staged(file)])

        # List the previous versions before reading the labels (each file's step and number of ranks), since other ranks
        # may be saving. Without a complete checkpoint, only one previous version of this rank's file is kept.
        previous = previous_in(self._directory, f"{self._prefix}.*")
        if (complete_label := _latest_complete_label(self._labelled())) is None:
            discard(previous_versions(file)[1:])
            return

        # Keep a previous version only if the latest complete checkpoint needs it.
        for version in previous:
            is_repeated = (
                _label_of(current_name(version)) == complete_label
            )  # A resumed job may save the same step again.
            if is_repeated or _label_of(version) != complete_label:
                discard([version])

    def by_rank(self) -> dict[int, Path]:
        """Return each rank's file of the latest step that all ranks have saved, or else its latest file."""
        # The current format takes precedence over the `.pt` files of earlier releases.
        files = self._numbered("pt")
        files |= {rank: versions(file)[0] for rank, file in self._numbered("safetensors").items() if versions(file)}

        labelled = self._labelled()
        if (latest := _latest_complete_label(labelled)) is not None:
            files |= {rank: by_label[latest] for rank, by_label in labelled.items() if latest in by_label}
        return files

    def are_unshared(self) -> bool:
        """Return whether the directory has files, and they are those of a training that did not divide its data."""
        files = self.by_rank()
        return bool(files) and not _header_of(files[min(files)]).get(SHARES_DATA)

    def _file(self, rank: int) -> Path:
        """Return the path `codec_hook.NUMBER.RANK.safetensors` in the directory, whether or not that file exists."""
        return self._directory / f"{self._prefix}.{rank}.safetensors"

    def _numbered(self, suffix: str) -> dict[int, Path]:
        """Return the current path of each rank's file with this suffix, even if only a previous version exists."""
        # The rank is the third part of the name "codec_hook.MODEL.RANK.SUFFIX".
        files = {file.name.split(".")[2]: file for file in self._directory.glob(f"{self._prefix}.*.{suffix}")}
        return {int(rank): current_name(file) for rank, file in files.items() if rank.isdecimal()}

    def _labelled(self) -> dict[int, dict[_Label | None, Path]]:
        """Return for each rank a mapping from label to version of its file, the latest first.

        A label is the step and the number of ranks in a file's header, or None if that is unreadable. Of several
        versions with one label, the latest is kept.
        """
        labelled: defaultdict[int, dict[_Label | None, Path]] = defaultdict(dict)
        for rank, file in self._numbered("safetensors").items():
            for version in versions(file):
                labelled[rank].setdefault(_label_of(version), version)
        return labelled


def read_hook_file(path: Path) -> tuple[dict[str, Any], int]:
    """Return the hook's state in a file, and the number of the model's shards. Raises CheckpointError."""
    if path.suffix == ".pt":
        state = load_pickled(path, str(path))
        shards = 1
    else:
        try:
            saved = deserialize(path.read_bytes(), str(path))
        except OSError as error:
            raise CheckpointError(f"{path} cannot be read: {error}", path=str(path)) from error
        if not isinstance(saved, dict) or saved.get("version") != FILE_VERSION:
            text = f"{path} is not version {FILE_VERSION} of a hook's file: upgrade gradkv if a later release wrote it"
            raise CheckpointError(text, path=str(path))
        state = saved.get("hook")
        shards = saved.get("shards", 1)

    if not (isinstance(state, dict) and state.keys() >= {"memory", "rank", "world_size"}):
        raise CheckpointError(f"{path} cannot be read: it does not contain the state of a hook", path=str(path))
    return state, shards


def _latest_complete_label(labelled: Mapping[int, Mapping[_Label | None, Path]]) -> _Label | None:
    """Return the label of the latest checkpoint for which each of its own ranks in `labelled` has a file, or None."""
    # The candidates are the labels of the lowest rank, the latest first.
    for label in labelled[min(labelled)] if labelled else ():
        # Files of higher ranks are left from a larger job.
        if label is not None and all(label in labelled[rank] for rank in labelled if rank < label.ranks):
            return label
    return None


def _label_of(path: Path) -> _Label | None:
    """Return the step and the number of ranks that a hook file records, or None if it is unreadable."""
    saved = _header_of(path)
    try:
        return _Label(saved.get("step"), int(saved["hook"]["world_size"] * saved.get("shards", 1)))
    except ValueError, LookupError, TypeError:
        return None


def _header_of(path: Path) -> dict[str, Any]:
    """Return a hook file's entries without their tensors, or {} if it is unreadable.

    Only the header is read, since error feedback has the model's size.
    """
    # A safetensors file begins with the length of its JSON header, in 8 bytes.
    try:
        with path.open("rb") as file:
            header = file.read(min(int.from_bytes(file.read(8), "little"), MAX_HEADER))
        return dict(json.loads(json.loads(header)["__metadata__"]["plain"])["state"])
    except OSError, ValueError, LookupError, TypeError:
        return {}
