"""Saves a Trainer's final model for `gradkv export`, without calling any method that the script has overridden."""

from __future__ import annotations

import tempfile
from functools import partial
from pathlib import Path
from typing import Any

from kvstore.bindings.frameworks.wrappers import unwrapped
from kvstore.bindings.huggingface.internals import save_without_upload
from kvstore.bindings.huggingface.known_trainers import SAVE, SAVE_METHODS
from kvstore.bindings.torch.local_steps.checkpoint.final_model import FinalModel
from kvstore.bindings.torch.local_steps.checkpoint.overrides import is_overridden, library_method
from kvstore.checkpoint.final_files import Files, span_of, stamps_in


def follow_trainer(final_model: FinalModel, trainer: Any) -> None:
    """Have `final_model` export this Trainer's files, but only its floor until `is_deferred` is cleared."""
    final_model.is_deferred = True
    final_model.framework_save = partial(_save_for_export, final_model, trainer)
    final_model.script_saves.tokenizer_files = partial(_processor_files, trainer)

    if final_model.is_enabled and _script_takes_part(trainer):
        for name in SAVE_METHODS:
            final_model.script_saves.watch(trainer, name, default_folder=lambda: trainer.args.output_dir)


def save_with_library(final_model: FinalModel, trainer: Any, folder: str) -> None:
    """Write the Trainer's model as `save_model` does, or as closely as the libraries can without the script."""
    if not _script_takes_part(trainer):
        save_without_upload(trainer, folder)
    elif not (trainer.is_fsdp_enabled or _script_saves_parts(trainer)) and (save := library_method(trainer, SAVE)):
        if trainer.args.should_save:
            save(folder)
    else:
        Path(folder).mkdir(parents=True, exist_ok=True)
        _save_parts(final_model, trainer, folder)


def _save_for_export(final_model: FinalModel, trainer: Any, folder: str) -> str:
    # With sharded state dicts, `save_model` writes nothing. Of a plain module, it would write the frozen base too.
    if trainer.is_fsdp_enabled or not hasattr(unwrapped(trainer.model), "save_pretrained"):
        return _save_parts(final_model, trainer, folder)

    save_with_library(final_model, trainer, folder)
    Path(folder, "training_args.bin").unlink(missing_ok=True)  # a pickle, which may contain the Hub's token
    if _script_takes_part(trainer):
        return "the files of the library's save, since the script has not saved these weights with its own method"
    return "the files of trainer.save_model"


def _script_takes_part(trainer: Any) -> bool:
    """Return whether `save_model` would run a method that the script has overridden."""
    return any(is_overridden(trainer, name) for name in SAVE_METHODS) or _script_saves_parts(trainer)


def _script_saves_parts(trainer: Any) -> bool:
    return any(is_overridden(part, "save_pretrained") for part in (unwrapped(trainer.model), _processor(trainer)))


def _save_parts(final_model: FinalModel, trainer: Any, folder: str) -> str:
    source = final_model.save_by_default(folder)
    _save_processor(trainer, folder)
    return source


def _processor(trainer: Any) -> Any:
    return trainer.processing_class or getattr(trainer.data_collator, "tokenizer", None)


def _save_processor(trainer: Any, folder: str) -> None:
    if save := library_method(_processor(trainer), "save_pretrained"):
        save(folder)


def _processor_files(trainer: Any) -> Files:
    with tempfile.TemporaryDirectory(prefix="gradkv-model-") as folder:
        _save_processor(trainer, folder)
        return {path.relative_to(folder).as_posix(): [span_of(path.read_bytes())] for path in stamps_in(Path(folder))}
