"""A held-out task: TRL's DPO on pythia-14m prefers a passage's true continuation to one with two tokens swapped."""

from __future__ import annotations

import copy
import random
from typing import Any

import datasets
import torch
import transformers
from trl import DPOConfig, DPOTrainer

from scripts.accuracy.language import bible
from scripts.accuracy.worth.common.vocabulary import cut_vocabulary
from scripts.accuracy.worth.task import Sample, Task, split

MODEL = "EleutherAI/pythia-14m"
CHARACTERS = 400_000
PROMPT_TOKENS = 12
TOKENS = 24


class TokenizedDPOTrainer(DPOTrainer):  # type: ignore[misc]  # trl is not read by mypy
    """Takes token ids, since the tokenizer does not know the cut vocabulary."""

    def _prepare_dataset(self, dataset: Any, *args: Any, **others: Any) -> Any:
        return dataset


def preference(passage: list[int], rng: random.Random) -> Sample:
    chosen = passage[PROMPT_TOKENS:]
    rejected, place = chosen.copy(), rng.randrange(len(chosen) - 1)
    rejected[place], rejected[place + 1] = chosen[place + 1], chosen[place]
    return {"prompt_ids": passage[:PROMPT_TOKENS], "chosen_ids": chosen, "rejected_ids": rejected}


def preferences(trainer: Any, samples: list[Sample]) -> dict[str, float]:
    metrics = trainer.evaluate(datasets.Dataset.from_list(samples)) | trainer.state.log_history[-1]
    accuracy, margin = 100 * metrics["eval_rewards/accuracies"], metrics["eval_rewards/margins"]
    return {"loss": metrics["eval_loss"], "accuracy": accuracy, "margin": margin}


def load() -> Task:
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    model = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    tokens = cut_vocabulary(model, torch.tensor(tokenizer(bible()[:CHARACTERS]).input_ids))
    rng = random.Random(0)
    pairs = [preference(passage, rng) for passage in tokens.unfold(0, TOKENS, TOKENS).tolist()]

    def make_trainer(model: Any, samples: list[Sample], arguments: dict[str, Any]) -> Any:
        return TokenizedDPOTrainer(
            model,
            ref_model=copy.deepcopy(model),
            args=DPOConfig(**{"bf16": False, "activation_checkpointing": False} | arguments),
            train_dataset=datasets.Dataset.from_list(samples),
            processing_class=tokenizer,
        )

    training, held_out = split(pairs, training=2240, held_out=768)
    return Task(model, training, held_out, rate=2e-5, batch=4, make_trainer=make_trainer, metrics=preferences)
