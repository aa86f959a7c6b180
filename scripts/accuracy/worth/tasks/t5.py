"""A held-out task: t5-small with LoRA gets the first words of a Bible verse in sorted order, and restores them."""

from __future__ import annotations

import peft
import torch
import transformers

from scripts.accuracy.language import verses
from scripts.accuracy.worth.common.vocabulary import cut_vocabulary
from scripts.accuracy.worth.task import Task, split

MODEL = "google-t5/t5-small"
WORDS = 6
TOKENS = 10
SAMPLES = 960
HELD_OUT = 256


def load() -> Task:
    openings = dict.fromkeys(" ".join(text.split()[:WORDS]) for _, text in verses())
    targets = list(openings)[::16]
    sources = [" ".join(sorted(target.lower().split())) for target in targets]
    encoded = transformers.AutoTokenizer.from_pretrained(MODEL)(
        sources + targets, max_length=TOKENS, padding=True, truncation=True, return_tensors="pt"
    )
    model = transformers.AutoModelForSeq2SeqLM.from_pretrained(MODEL, dtype=torch.float32, dropout_rate=0.0)
    inputs, labels = cut_vocabulary(model, encoded.input_ids).chunk(2)  # padding keeps the id 0
    samples = [
        {"input_ids": source, "attention_mask": (source != 0).long(), "labels": target.where(target != 0, -100)}
        for source, target in zip(inputs, labels, strict=True)
    ]
    model = peft.get_peft_model(model, peft.LoraConfig(task_type="SEQ_2_SEQ_LM", r=16, lora_alpha=32))
    return Task(model, *split(samples, SAMPLES, HELD_OUT), rate=1e-3, batch=2)
