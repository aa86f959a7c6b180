"""A recipe for a text classifier: the first layer of MiniLM, with a new head, learns a question's intent."""

from __future__ import annotations

import torch
import transformers

from scripts.accuracy.worth.common.banking import TRAINING, questions
from scripts.accuracy.worth.common.vocabulary import cut_vocabulary
from scripts.accuracy.worth.task import Task, classification

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
TOKENS = 16


def load() -> Task:
    texts, intents = zip(*questions(), strict=True)
    names = sorted(set(intents))
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    encoded = tokenizer(list(texts), max_length=TOKENS, padding=True, truncation=True, return_tensors="pt")
    model = transformers.AutoModelForSequenceClassification.from_pretrained(
        MODEL, num_labels=len(names), num_hidden_layers=1
    )
    samples = [
        {"input_ids": row, "attention_mask": mask, "labels": torch.tensor(names.index(intent))}
        for row, mask, intent in zip(
            cut_vocabulary(model, encoded.input_ids), encoded.attention_mask, intents, strict=True
        )
    ]
    training, held_out = samples[:TRAINING], samples[TRAINING:]
    return Task(model, training, held_out, 2e-4, batch=32, arguments={"num_train_epochs": 3}, metrics=classification)
