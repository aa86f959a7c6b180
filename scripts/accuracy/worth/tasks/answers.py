"""A recipe for instruction tuning: pythia-14m, with LoRA at the usual rate, answers a question with its intent."""

from __future__ import annotations

from typing import Any

import peft
import torch
import transformers

from scripts.accuracy.worth.common.banking import TRAINING, questions
from scripts.accuracy.worth.common.causal import PYTHIA
from scripts.accuracy.worth.common.forgetting import IGNORED, UnrelatedLoss
from scripts.accuracy.worth.common.vocabulary import cut_vocabulary
from scripts.accuracy.worth.task import Sample, Task

QUESTION_TOKENS, ANSWER_TOKENS = 14, 8


def exact_match(trainer: Any, samples: list[Sample]) -> dict[str, float]:
    """An answer counts if greedy decoding would give all of its tokens."""
    batch = torch.utils.data.default_collate(samples)
    output, wanted = trainer.model(**batch), batch["labels"][:, 1:]
    is_right = (output.logits[:, :-1].argmax(2) == wanted) | (wanted == IGNORED)
    return {"loss": float(output.loss), "accuracy": 100 * float(is_right.all(1).float().mean())}


def load() -> Task:
    tokenizer, rows = transformers.AutoTokenizer.from_pretrained(PYTHIA), questions()
    tokens = torch.full((len(rows), QUESTION_TOKENS + ANSWER_TOKENS + 2), tokenizer.eos_token_id)
    is_answer = torch.zeros_like(tokens, dtype=torch.bool)
    for index, (text, intent) in enumerate(rows):
        prompt = tokenizer.encode(text)[:QUESTION_TOKENS] + tokenizer.encode("\n")
        whole = prompt + tokenizer.encode(intent.replace("_", " "))[:ANSWER_TOKENS]
        tokens[index, : len(whole)] = torch.tensor(whole)
        is_answer[index, len(prompt) : len(whole) + 1] = True
    model = transformers.AutoModelForCausalLM.from_pretrained(PYTHIA, dtype=torch.float32)
    unrelated_loss = UnrelatedLoss(model, tokenizer, tokens)
    pairs = zip(cut_vocabulary(model, tokens), is_answer, strict=True)
    samples = [{"input_ids": row, "labels": row.where(mask, IGNORED)} for row, mask in pairs]
    lora = peft.LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM")
    return Task(
        peft.get_peft_model(model, lora),
        samples[:TRAINING],
        samples[TRAINING:],
        rate=2e-4,
        batch=16,
        arguments={"num_train_epochs": 2, "warmup_steps": 5},
        metrics=exact_match,
        unrelated_loss=unrelated_loss,
    )
