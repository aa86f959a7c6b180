"""`ScriptSaves`: records the files that a script's own save methods write, so that `gradkv export` can give them."""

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
"""A pickle that may contain the Hub's token, and what other workers write into a shared output directory."""


class _Save(NamedTuple):
    files: Files
    fingerprints: dict[str, Tensor]
    """The fingerprints of the model's weights right after the save, by tensor name."""


class ScriptSaves:
    """Watches save methods, and keeps a record of the last call for each folder. It makes no collective call.

    Attributes:
        has_overrides: whether any method is watched. It is the same in all processes.
        tokenizer_files: returns the files that are added to those of a model's own `save_pretrained`.
    """

    def __init__(self, parameters: Parameters, is_first: bool, after_save: Callable[[Files], None]) -> None:
        """Only the process that `is_first` records. `after_save` gets the files before the script's call returns."""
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
        """Record the calls of a save method, whose first argument is a folder.

        A trainer has a `default_folder` too, and saves its tokenizer itself.
        """
        # A script may keep its model but delete its trainer, whose optimizer then has to be freed.
        recorder = weakref.ref(self)

        def save(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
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
        """Return the files of the latest call that has saved the model's present weights, if they are still there.

        That may be the call for the last checkpoint, or for the best one once the framework has loaded it.
        """
        present = fingerprints_on_host(changing_tensors(self._parameters)) if self._saves else {}
        for files, saved in reversed(self._saves.values()):
            if present and saved.keys() == present.keys() and all(saved[name].equal(present[name]) for name in saved):
                with suppress(OSError):  # the script has moved or changed a file
                    for spans in files.values():
                        read_span(spans[0][:0])
                    return files
        return {}

    def close(self) -> None:
        self._patches.close()
        self._saves = {}
        self.tokenizer_files = dict

    def _record(self, folder: Path, call: Callable[[], Any], adds_tokenizer: bool) -> Any:
        """Return the result of `call`. Only its own exceptions reach the script."""
        try:
            before = stamps_in(folder)
        except OSError:
            return call()

        self._is_recording = True  # one watched method may call another
        try:
            result = call()
        finally:
            self._is_recording = False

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
    """Return the model's files below `folder` that are new or have changed."""
    written = (path for path, stamp in stamps_in(folder).items() if stamp != before.get(path))
    exported = (path for path in written if not _NOT_EXPORTED.fullmatch(path.relative_to(folder).as_posix()))
    return files_on_disk(folder, exported)
