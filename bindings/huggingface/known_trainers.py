"""What is known about the training steps of the libraries' trainers, and which shortcuts that allows.

- A step of one of `KNOWN_TRAINERS` may gather from its own replica instead of from all processes. Code that takes its
  own part out of a gathered tensor, or divides a sum by the world size, would silently train something else.
  `GRPOTrainer`, `RLOOTrainer` and `DistillationTrainer` do such things, and must not be listed.
- If the loss of such a trainer is a sum over samples, a job may split its batches. A contrastive loss, or any other
  that compares the samples of a batch, changes with the batch size.

Nothing in the tensors shows either, so a class is listed only if its source or the tables of transformers say so.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from kvstore.bindings.frameworks.wrappers import unwrapped
from kvstore.bindings.huggingface.internals import has_own_loss_function
from kvstore.errors import ConfigError
from kvstore.wording import setting

if TYPE_CHECKING:
    from transformers import PreTrainedModel, Trainer

KNOWN_TRAINERS = (
    # These two gather nothing in a training step.
    "transformers.trainer.Trainer",
    "transformers.trainer_seq2seq.Seq2SeqTrainer",
    # These gather metrics.
    "trl.trainer.sft_trainer.SFTTrainer",
    "trl.trainer.dpo_trainer.DPOTrainer",
    "trl.trainer.reward_trainer.RewardTrainer",
    # It also gathers its estimate of the KL divergence, which is then a mean over the replica's batches.
    "trl.trainer.kto_trainer.KTOTrainer",
)

SAVE = "_save"
"""The part of `save_model` that writes the files."""
SAVE_METHODS = ("save_model", SAVE)
"""The methods that a subclass overrides to save its model in another way."""

OUTSIDE_TRAINING_STEP = frozenset(
    {
        "__init__",
        "train",
        "create_optimizer",
        "create_scheduler",
        "create_optimizer_and_scheduler",
        "get_decay_parameter_names",
        "get_train_dataloader",
        "get_eval_dataloader",
        "get_test_dataloader",
        "get_batch_samples",
        "_get_train_sampler",
        "_get_eval_sampler",
        "_prepare_dataset",
        "_set_signature_columns_if_needed",
        "evaluate",
        "evaluation_loop",
        "predict",
        "prediction_step",
        "log",
        "_maybe_log_save_evaluate",
        *SAVE_METHODS,
        "_save_checkpoint",
        "_load_from_checkpoint",
        "create_model_card",
        "push_to_hub",
    }
)
"""The methods that a subclass may override, because no known training step calls them."""

_MODEL_TABLES = (
    "MODEL_FOR_CAUSAL_LM_MAPPING_NAMES",
    "MODEL_FOR_MASKED_LM_MAPPING_NAMES",
    "MODEL_FOR_SEQ_TO_SEQ_CAUSAL_LM_MAPPING_NAMES",
    "MODEL_FOR_SPEECH_SEQ_2_SEQ_MAPPING_NAMES",
    "MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES",
    "MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING_NAMES",
    "MODEL_FOR_TOKEN_CLASSIFICATION_MAPPING_NAMES",
    "MODEL_FOR_QUESTION_ANSWERING_MAPPING_NAMES",
    "MODEL_FOR_MULTIPLE_CHOICE_MAPPING_NAMES",
    "MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING_NAMES",
    "MODEL_FOR_VIDEO_CLASSIFICATION_MAPPING_NAMES",
    "MODEL_FOR_AUDIO_CLASSIFICATION_MAPPING_NAMES",
)
"""The tables in transformers of the models that have a loss for each token or sample."""

_COLLATOR_LIBRARIES = ("torch", "transformers", "trl")
"""The packages whose collators only pad, mask, stack or concatenate the samples."""

_LOSS_TYPES = {
    *("nll", "dft", "chunked_nll"),
    *("sigmoid", "sigmoid_norm", "hinge", "ipo", "exo_pair", "nca_pair", "robust", "bco_pair", "sppo_hard"),
    *("apo_zero", "apo_down", "discopop", "sft", "udpo"),
}
"""The values of `loss_type` that give a loss for each sample in TRL's SFT, or for each pair in its DPO.

DPO's `aot` losses sort the batch. KTO's losses are left out too, since they estimate a divergence from the batch.
"""


def is_known(trainer_class: type) -> bool:
    """Return whether a training step of this class runs only the methods of one of `KNOWN_TRAINERS`.

    A subclass qualifies if it overrides nothing outside of `OUTSIDE_TRAINING_STEP`. It may add methods, since the known
    class does not call those.
    """
    for base in trainer_class.__mro__:
        if f"{base.__module__}.{base.__qualname__}" in KNOWN_TRAINERS:
            return _overridden_methods(trainer_class, base) <= OUTSIDE_TRAINING_STEP
    return False


def _overridden_methods(subclass: type, base: type) -> set[str]:
    """Return the names of the methods and properties of `base` that `subclass` or one of its mixins overrides."""
    names = set()
    for added_class in set(subclass.__mro__) - set(base.__mro__):
        for name, member in vars(added_class).items():
            is_method = callable(member) or isinstance(member, property | classmethod)
            if is_method and hasattr(base, name):
                names.add(name)
    return names


def may_split(trainer: Trainer, has_prompts: bool, asked: bool | None) -> bool | None:
    """Return the argument `divide_batch` of `share_data` for this Trainer, given the user's setting `asked`.

    Without a setting, that is None if the loss is known to be a sum over samples, and otherwise False. `has_prompts`
    says that the Trainer generates its batches from prompts. Raises ConfigError if True cannot apply.
    """
    obstacle = None
    if has_prompts:
        obstacle = f"{type(trainer).__name__} generates its batches from a fixed number of prompts"
    elif trainer.args.n_gpu > 1:
        obstacle = "DataParallel needs samples for each of this process's GPUs"
    elif trainer.args.auto_find_batch_size:
        obstacle = "auto_find_batch_size needs whole batches to find a size that fits the memory"

    if asked and obstacle:
        raise ConfigError(f"{obstacle}, so the job cannot split a batch: remove {setting('divide_batch', True)}")
    if asked is not None:
        return asked
    is_sum = _has_known_step(trainer) and _has_known_loss(trainer.model) and _is_known_collator(trainer.data_collator)
    return None if is_sum and not obstacle else False


def _is_known_collator(collator: object) -> bool:
    """Return whether the collator, a function or an object, is defined in one of `_COLLATOR_LIBRARIES`.

    A script's own collator may combine the samples of a batch, as for mixup or for negatives from the same batch.
    """
    module: str = getattr(collator, "__module__", None) or ""
    return module.partition(".")[0] in _COLLATOR_LIBRARIES


def _has_known_step(trainer: Trainer) -> bool:
    """Return whether the training step is the library's own, and is configured for a loss on each sample or pair."""
    is_replaced = trainer.compute_loss_func is not None or "compute_loss" in vars(trainer)
    balances_experts = getattr(trainer, "aux_loss_enabled", False)  # That loss depends on the whole batch's routing.

    loss_types = getattr(trainer.args, "loss_type", None) or []
    if isinstance(loss_types, str):
        loss_types = [loss_types]
    return is_known(type(trainer)) and _LOSS_TYPES.issuperset(loss_types) and not (is_replaced or balances_experts)


def _has_known_loss(model: PreTrainedModel) -> bool:
    """Return whether the model within any wrappers is a class of `_MODEL_TABLES`, with that class's plain loss."""
    model = unwrapped(model)
    if hasattr(model, "get_base_model"):  # PEFT
        model = unwrapped(model.get_base_model())

    # FSDP2 gives a model a class of its own, which derives from the original one.
    model_class = next((base for base in type(model).__mro__ if not base.__module__.startswith("torch.")), object)
    if not model_class.__module__.startswith("transformers.models."):
        return False

    # An entry is a class's name, or a tuple of such names.
    tables = importlib.import_module("transformers.models.auto.modeling_auto")
    entries = [entry for name in _MODEL_TABLES for entry in getattr(tables, name).values()]
    is_listed = any(model_class.__name__ in ([entry] if isinstance(entry, str) else entry) for entry in entries)
    balances_experts = getattr(model.config.get_text_config(), "output_router_logits", False)
    return is_listed and not balances_experts and not has_own_loss_function(model)
