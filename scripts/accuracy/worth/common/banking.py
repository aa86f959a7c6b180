"""BANKING77: customers' questions with their intents, by Casanueva et al. (PolyAI, 2020), under CC BY 4.0."""

from __future__ import annotations

import csv
import random
from pathlib import Path

FOLDER = Path(__file__).resolve().parents[4] / "build" / "banking77"
SOURCE = "https://github.com/PolyAI-LDN/task-specific-datasets/tree/master/banking_data"
INTENTS = 25
TRAINING, HELD_OUT = 3200, 1000


def questions() -> list[tuple[str, str]]:
    """Return `TRAINING` questions and then `HELD_OUT` others, each with its intent."""
    return _read("train.csv")[:TRAINING] + _read("test.csv")[:HELD_OUT]


def _read(name: str) -> list[tuple[str, str]]:
    if not (FOLDER / name).exists():
        raise SystemExit(f"this task needs BANKING77: save train.csv and test.csv of {SOURCE} in {FOLDER}")
    with (FOLDER / name).open(encoding="utf-8", newline="") as file:
        rows = [(row["text"].strip(), row["category"]) for row in csv.DictReader(file)]
    intents = sorted({intent for _, intent in rows})[:INTENTS]
    kept = [row for row in rows if row[1] in intents]
    random.Random(0).shuffle(kept)
    return kept
