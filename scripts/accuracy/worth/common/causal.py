"""Fine-tuning of a pretrained causal language model on the King James Bible."""

from __future__ import annotations

import peft
import torch
import transformers

from scripts.accuracy.language import LENGTH, bible
from scripts.accuracy.worth.common.forgetting import UnrelatedLoss
from scripts.accuracy.worth.common.vocabulary import cut_vocabulary
from scripts.accuracy.worth.task import Task, split

PYTHIA = "EleutherAI/pythia-14m"
CHARACTERS = 1_400_000


def fine_tuning(name: str, rate: float, batch: int, samples: int, lora_rank: int = 0) -> Task:
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    tokens = torch.tensor(tokenizer(bible()[:CHARACTERS]).input_ids)
    model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    unrelated_loss = UnrelatedLoss(model, tokenizer, tokens)
    rows = cut_vocabulary(model, tokens).unfold(0, LENGTH, LENGTH)
    training, held_out = split([{"input_ids": row, "labels": row} for row in rows], samples, held_out=128)
    if lora_rank:
        config = peft.LoraConfig(r=lora_rank, lora_alpha=lora_rank, target_modules="all-linear")
        model = peft.get_peft_model(model, config)
    return Task(model, training, held_out, rate, batch, unrelated_loss=unrelated_loss)
