"""pythia-14m with LoRA."""

from __future__ import annotations

from scripts.accuracy.worth.common.causal import PYTHIA, fine_tuning
from scripts.accuracy.worth.task import Task


def load() -> Task:
    return fine_tuning(PYTHIA, rate=1e-3, batch=2, samples=3200, lora_rank=16)
