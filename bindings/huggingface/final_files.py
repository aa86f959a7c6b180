"""Saves a Trainer's final model for `gradkv export`."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

from kvstore.bindings.frameworks.wrappers import unwrapped
from kvstore.bindings.huggingface.internals import save_without_upload
from kvstore.bindings.torch.local_steps.checkpoint.final_model import FinalModel


def use_trainer(final_model: FinalModel, trainer: Any) -> None:
    """Have `final_model` send the Trainer's files from now on, unless the script has registered others."""
    final_model.is_deferred = False
    final_model.save = final_model.save or partial(_save, final_model, trainer)


def _save(final_model: FinalModel, trainer: Any, folder: str) -> str:
    # With sharded state dicts, `save_model` writes nothing. Of a plain module, it would write the frozen base too.
    if trainer.is_fsdp_enabled or not hasattr(unwrapped(trainer.model), "save_pretrained"):
        source = final_model.save_by_default(folder)
        processor = trainer.processing_class or getattr(trainer.data_collator, "tokenizer", None)
        if processor is not None:
            processor.save_pretrained(folder)
        return source
    save_without_upload(trainer, folder)
    Path(folder, "training_args.bin").unlink(missing_ok=True)  # a pickle, which may contain the Hub's token
    return "the files of trainer.save_model"
