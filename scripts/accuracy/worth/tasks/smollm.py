"""SmolLM2-135M-Instruct with LoRA."""

from __future__ import annotations

from scripts.accuracy.worth.common.causal import fine_tuning
from scripts.accuracy.worth.task import Task


def load() -> Task:
    return fine_tuning("HuggingFaceTB/SmolLM2-135M-Instruct", rate=5e-4, batch=1, samples=480, lora_rank=16)
