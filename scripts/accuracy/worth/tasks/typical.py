"""pythia-14m with LoRA for 750 steps, the task of `scripts/bench/speedup`. The rate is tuned with its warm-up."""

from __future__ import annotations

from scripts.accuracy.worth.common.causal import PYTHIA, fine_tuning
from scripts.accuracy.worth.task import Task


def load() -> Task:
    return fine_tuning(PYTHIA, rate=5e-4, batch=2, samples=1500, lora_rank=32)
