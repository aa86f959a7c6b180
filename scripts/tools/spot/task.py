"""The model, the data and the settings of the training scripts. Nothing is downloaded."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import torch
from transformers import LlamaConfig, LlamaForCausalLM

from scripts.tools.spot.history import FOLDER, Gate
from scripts.tools.spot.plan import BATCH_SIZE, LEARNING_RATE, SAMPLES, SYNC_EVERY

__all__ = ["BATCH_SIZE", "EPOCHS", "LEARNING_RATE", "OUTPUT", "SETTINGS", "VOCABULARY", "make_dataset", "make_model"]

_GATE = Gate.read(Path(os.environ[FOLDER]))
EPOCHS = _GATE.epochs
SETTINGS: dict[str, Any] = {"sync_every": SYNC_EVERY, **_GATE.settings}
OUTPUT = "model"
VOCABULARY = 64


def make_model() -> Any:
    """The same weights in every process, as a pretrained model has."""
    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    return LlamaForCausalLM(LlamaConfig(vocab_size=VOCABULARY, initializer_range=0.1, **sizes))


def make_dataset() -> list[dict[str, Any]]:
    """The first two tokens of a sample are its index. The others count upwards, which the model learns."""
    rows = []
    for index in range(SAMPLES):
        tokens = torch.tensor([index // VOCABULARY, *((index + offset) % VOCABULARY for offset in range(7))])
        rows.append({"input_ids": tokens, "labels": tokens})
    return rows


def indices_of(input_ids: Any) -> list[int]:
    return [first * VOCABULARY + second for first, second in input_ids[:, :2].tolist()]
