"""The trainer classes whose training step may gather from its own replica instead of from all processes.

Code that takes its own part out of a gathered tensor, or divides a sum by the world size, would silently train
something else. So a class is listed only after its source has been read. `GRPOTrainer`, `RLOOTrainer` and
`DistillationTrainer` do such things, and must not be listed.
"""

from __future__ import annotations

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
