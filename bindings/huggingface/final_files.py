"""Saves a Trainer's final model for `gradkv export`, without calling any method that the script has overridden."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

from kvstore.bindings.frameworks.wrappers import unwrapped
from kvstore.bindings.huggingface.internals import save_without_upload
from kvstore.bindings.huggingface.known_trainers import SAVE, SAVE_METHODS
from kvstore.bindings.torch.local_steps.checkpoint.final_model import FinalModelUploader
from kvstore.bindings.torch.local_steps.checkpoint.overrides import is_overridden, library_method


def follow_trainer(final_model: FinalModelUploader, trainer: Any) -> None:
    """Set up `final_model` to export this Trainer's files, but only its floor until `is_deferred` is cleared.

    The *floor* is the fallback export: the weights of the last round, and the configuration.
    """
    final_model.is_deferred = True
    final_model.framework_save = partial(_save_for_export, final_model, trainer)


def save_with_library(final_model: FinalModelUploader, trainer: Any, folder: str) -> None:
    """Write the Trainer's model to `folder` as `save_model` does, but without calling the script's overrides.

    If the script has any, the result is as close to that as the libraries' own methods can get.
    """
    # Prefer `save_model`, then the library's own save method, and lastly save the model and processor separately.
    if not _script_takes_part(trainer):
        save_without_upload(trainer, folder)
    elif not (trainer.is_fsdp_enabled or _script_saves_parts(trainer)) and (save := library_method(trainer, SAVE)):
        if trainer.args.should_save:
            save(folder)
    else:
        Path(folder).mkdir(parents=True, exist_ok=True)
        _save_parts(final_model, trainer, folder)


def _save_for_export(final_model: FinalModelUploader, trainer: Any, folder: str) -> str:
    """Write the files for `gradkv export` to `folder`, and return a description of their source for the user.

    Under FSDP, or for a model without `save_pretrained`, the model and the processor are saved separately. Otherwise
    `save_with_library` saves them, and `training_args.bin` is deleted, since it may contain the Hub's token.
    """
    # With sharded state dicts, `save_model` writes nothing. Of a plain module, it cannot write tied weights.
    if trainer.is_fsdp_enabled or library_method(unwrapped(trainer.model), "save_pretrained") is None:
        return _save_parts(final_model, trainer, folder)

    save_with_library(final_model, trainer, folder)
    Path(folder, "training_args.bin").unlink(missing_ok=True)  # It is a pickle, which may contain the Hub's token.
    if _script_takes_part(trainer):
        return "the files of the library's save, and not of the script's own save method"
    return "the files of trainer.save_model"


def _script_takes_part(trainer: Any) -> bool:
    """Return whether `save_model` would run a method that the script has overridden.

    Those are the Trainer's `SAVE_METHODS`, and `save_pretrained` of the model or its processor.
    """
    return any(is_overridden(trainer, name) for name in SAVE_METHODS) or _script_saves_parts(trainer)


def _script_saves_parts(trainer: Any) -> bool:
    """Return whether the script has overridden `save_pretrained` of the model or of its processor."""
    return any(is_overridden(part, "save_pretrained") for part in (unwrapped(trainer.model), _processor(trainer)))


def _save_parts(final_model: FinalModelUploader, trainer: Any, folder: str) -> str:
    """Save the model in `final_model`'s default way, and then the processor. Return the source's description."""
    source = final_model.save_by_default(folder, with_frozen=True)
    if save := library_method(_processor(trainer), "save_pretrained"):
        save(folder)
    return source


def _processor(trainer: Any) -> Any:
    """Return the Trainer's tokenizer or processor, or else its data collator's tokenizer, or None."""
    return trainer.processing_class or getattr(trainer.data_collator, "tokenizer", None)
