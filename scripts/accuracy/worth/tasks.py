"""The tasks of the benchmark. This file imports no framework, so that a report needs none."""

from __future__ import annotations

from dataclasses import dataclass

PYTHIA = "EleutherAI/pythia-14m"


@dataclass(frozen=True)
class Task:
    """One epoch of `samples` sequences. `lora` is a rank, or 0. A `classifier` predicts the book of a verse."""

    model: str
    rate: float
    batch: int
    samples: int
    lora: int = 0
    classifier: bool = False


TASKS = {
    "default": Task(PYTHIA, rate=5e-5, batch=8, samples=4800),
    "tuned": Task(PYTHIA, rate=2e-4, batch=8, samples=4800),
    "lora": Task(PYTHIA, rate=1e-3, batch=2, samples=3200, lora=16),
    "wide": Task("distilbert/distilgpt2", rate=1e-3, batch=1, samples=640, lora=16),
    "smollm": Task("HuggingFaceTB/SmolLM2-135M-Instruct", rate=5e-4, batch=1, samples=480, lora=16),
    "classifier": Task("sentence-transformers/all-MiniLM-L6-v2", rate=1e-4, batch=8, samples=4800, classifier=True),
}
