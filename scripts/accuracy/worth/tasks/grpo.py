"""A held-out recipe: TRL's GRPO, with LoRA on pythia-14m, rewards short completions for their share of letters."""

from __future__ import annotations

from statistics import fmean
from typing import Any

import datasets
import peft
import torch
import transformers
from trl import GRPOConfig, GRPOTrainer

from scripts.accuracy.worth.common.banking import questions
from scripts.accuracy.worth.common.causal import PYTHIA
from scripts.accuracy.worth.task import Sample, Task, split

WORDS, NEW_TOKENS = 5, 2


def share_of_letters(completions: list[str], **others: Any) -> list[float]:
    return [sum(map(str.isalpha, text)) / max(len(text), 1) for text in completions]


def sampled_reward(trainer: Any, samples: list[Sample]) -> dict[str, float]:
    torch.manual_seed(0)
    tokenizer = trainer.processing_class
    prompts = tokenizer([sample["prompt"] for sample in samples], padding=True, return_tensors="pt")
    tokens = trainer.model.generate(**prompts, do_sample=True, top_k=0, max_new_tokens=NEW_TOKENS)
    reward = fmean(share_of_letters(tokenizer.batch_decode(tokens[:, -NEW_TOKENS:], skip_special_tokens=True)))
    return {"loss": 1 - reward, "reward": reward}


def load() -> Task:
    tokenizer = transformers.AutoTokenizer.from_pretrained(PYTHIA, padding_side="left")
    model = transformers.AutoModelForCausalLM.from_pretrained(PYTHIA, dtype=torch.float32)
    lora = peft.LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM")
    prompts = [{"prompt": " ".join(text.split()[:WORDS]) + "?"} for text, _ in questions()]

    def make_trainer(model: Any, samples: list[Sample], arguments: dict[str, Any]) -> Any:
        settings = {"num_generations": 4, "max_completion_length": NEW_TOKENS}
        config = GRPOConfig(**{"bf16": False, "activation_checkpointing": False} | settings | arguments)
        data = datasets.Dataset.from_list(samples)
        return GRPOTrainer(model, share_of_letters, config, train_dataset=data, processing_class=tokenizer)

    training, held_out = split(prompts, training=600, held_out=1024)
    model = peft.get_peft_model(model, lora)
    return Task(model, training, held_out, rate=1e-5, batch=8, make_trainer=make_trainer, metrics=sampled_reward)
