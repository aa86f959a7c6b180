"""MiniLM with a new head predicts the book of a Bible verse."""

from __future__ import annotations

import re

import torch
import transformers

from scripts.accuracy.language import verses
from scripts.accuracy.worth.common.vocabulary import cut_vocabulary
from scripts.accuracy.worth.task import Task, split

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
TOKENS = 24


def load() -> Task:
    numbered = verses()[::4]
    books = [re.sub(r"\d+:\d+$", "", number) for number, _ in numbered]
    labels = {book: label for label, book in enumerate(dict.fromkeys(books))}
    encoded = transformers.AutoTokenizer.from_pretrained(MODEL)(
        [text for _, text in numbered], max_length=TOKENS, padding=True, truncation=True, return_tensors="pt"
    )
    model = transformers.AutoModelForSequenceClassification.from_pretrained(MODEL, num_labels=len(labels))
    rows = zip(cut_vocabulary(model, encoded.input_ids), encoded.attention_mask, books, strict=True)
    samples = [
        {"input_ids": row, "attention_mask": mask, "labels": torch.tensor(labels[book])} for row, mask, book in rows
    ]
    return Task(model, *split(samples, training=4800, held_out=1024), rate=1e-4, batch=8)
