"""`ScriptSaves`: records the files that a script's own save methods write, so that `gradkv export` can return them."""

from __future__ import annotations

import logging
import os
import re
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from kvstore.bindings.torch.internals import around_save
from kvstore.bindings.torch.local_steps.checkpoint.watched_weights import changing_tensors, fingerprints_on_host
from kvstore.bindings.torch.model.parameters import Parameters
from kvstore.bindings.torch.patches import Patches
from kvstore.checkpoint.final_files import Files, Stamp, files_on_disk, read_span, stamps_in
from torch import Tensor

log = logging.getLogger("kvstore")

_NOT_EXPORTED = re.compile(r"(.*/)?training_args\.bin|_?worker-[0-9]+/.*|_gradkv.*")
"""Matches a pickle that may contain the Hub's token, and other workers' files in a shared output directory."""


class _Save(NamedTuple):
    """The files that one call of a save method has written, with the weights that the model had then."""

    files: Files
    fingerprints: dict[str, Tensor]
    """The fingerprints of the model's weights right after the save, by tensor name."""


class ScriptSaves:
    """Wraps a script's save methods, and records the files of the last call for each folder.

    It makes no collective call.

    Attributes:
        has_overrides: Whether any method is watched. It is the same in all processes.
        tokenizer_files: Returns the files that are added to those of a model's own `save_pretrained`.
    """

    def __init__(self, parameters: Parameters, is_first: bool, after_save: Callable[[Files], None]) -> None:
        """Create a recorder that is active only in the process that `is_first`.

        `after_save` is called with the files of each save, before the script's call returns.
        """
        self.has_overrides = False
        self._is_first = is_first
        self.tokenizer_files: Callable[[], Files] = dict
        self._parameters = parameters
        self._after_save = after_save
        self._saves: dict[Path, _Save] = {}
        self._is_recording = False
        self._patches = Patches()
        self._watched: set[tuple[int, str]] = set()

    def watch(self, owner: Any, name: str, default_folder: Callable[[], str] | None = None) -> None:
        """Patch the save method `name` of `owner`, whose first argument is a folder, so that its files are recorded.

        Only the first process patches, and only once for each method. A trainer also has a `default_folder`, and saves
        its tokenizer itself.
        """
        # A script may keep its model but delete its trainer, whose optimizer then has to be freed.
        recorder = weakref.ref(self)

        def save(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            """Call the original `method`, record the files that it writes, and return its result.

            A nested call, or one without a folder, is not recorded.
            """
            folder = args[0] if args else kwargs.get("output_dir", kwargs.get("save_directory"))
            if folder is None and default_folder is not None:
                folder = default_folder()

            call = partial(method, *args, **kwargs)
            if (this := recorder()) is None or this._is_recording or not isinstance(folder, str | os.PathLike):
                return call()
            return this._record(Path(folder).absolute(), call, adds_tokenizer=default_folder is None)

        self.has_overrides = True
        if self._is_first and (id(owner), name) not in self._watched:
            self._watched.add((id(owner), name))
            around_save(self._patches, owner, name, save)

    def files_of_present_model(self) -> Files:
        """Return the files of the latest call that saved the model's present weights, or {} if none are intact.

        That may be the call for the last checkpoint, or for the best one once the framework has loaded it.
        """
        fingerprints = fingerprints_on_host(changing_tensors(self._parameters)) if self._saves else {}
        for files, saved_prints in reversed(self._saves.values()):
            # Compare the weights with each save's, the latest first.
            if (
                fingerprints
                and saved_prints.keys() == fingerprints.keys()
                and all(saved_prints[name].equal(fingerprints[name]) for name in saved_prints)
            ):
                with suppress(OSError):  # The script has moved or changed a file.
                    # Reading no bytes checks that each file is still the one that was recorded.
                    for spans in files.values():
                        read_span(spans[0][:0])
                    return files
        return {}

    def close(self) -> None:
        """Undo the patches, and forget the recorded saves and the tokenizer."""
        self._patches.close()
        self._saves = {}
        self.tokenizer_files = dict

    def _record(self, folder: Path, call: Callable[[], Any], adds_tokenizer: bool) -> Any:
        """Run `call`, record the files that it has written in `folder`, and return its result.

        The files are passed to `after_save`, with the tokenizer's if `adds_tokenizer`. Only the exceptions of `call`
        itself reach the script.
        """
        try:
            before = stamps_in(folder)
        except OSError:
            return call()

        self._is_recording = True  # One watched method may call another.
        try:
            result = call()
        finally:
            self._is_recording = False

        # Record the save as the latest one, and forget the folders that the script has deleted.
        try:
            if files := _written_files(folder, before):
                files = {**(self.tokenizer_files() if adds_tokenizer else {}), **files}
                self._saves = {other: save for other, save in self._saves.items() if other != folder and other.exists()}
                self._saves[folder] = _Save(files, fingerprints_on_host(changing_tensors(self._parameters)))
                self._after_save(files)
        except Exception as error:
            log.warning("`gradkv export` will lack the files that the script has saved to %s: %r", folder, error)
        return result


def _written_files(folder: Path, before: dict[Path, Stamp]) -> Files:
    """Return the files below `folder` that are new or changed since the stamps `before`, except `_NOT_EXPORTED`."""
    written = (path for path, stamp in stamps_in(folder).items() if stamp != before.get(path))
    exported = (path for path in written if not _NOT_EXPORTED.fullmatch(path.relative_to(folder).as_posix()))
    return files_on_disk(folder, exported)
