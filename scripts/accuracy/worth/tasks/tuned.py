"""pythia-14m at a learning rate that is tuned for one machine."""

from __future__ import annotations

from scripts.accuracy.worth.common.causal import PYTHIA, fine_tuning
from scripts.accuracy.worth.task import Task


def load() -> Task:
    return fine_tuning(PYTHIA, rate=2e-4, batch=8, samples=4800)
