"""pythia-14m at the Trainer's default learning rate, which is too low for it."""

from __future__ import annotations

from scripts.accuracy.worth.common.causal import PYTHIA, fine_tuning
from scripts.accuracy.worth.task import Task


def load() -> Task:
    return fine_tuning(PYTHIA, rate=5e-5, batch=8, samples=4800)
