"""The model, the data and the settings of the training scripts: a tiny task, or a plan's pretrained model."""

from __future__ import annotations

import os
from functools import cache
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, LlamaConfig, LlamaForCausalLM

from scripts.tools.spot import plan
from scripts.tools.spot.history import FOLDER, Gate
from scripts.tools.spot.plan import BATCH_SIZE, SAMPLES, SYNC_EVERY, TOKENS

__all__ = ["BATCH_SIZE", "EPOCHS", "LEARNING_RATE", "OUTPUT", "SETTINGS", "VOCABULARY", "make_dataset", "make_model"]

_GATE = Gate.read(Path(os.environ[FOLDER]))
EPOCHS = _GATE.epochs
SETTINGS: dict[str, Any] = {"sync_every": SYNC_EVERY, **_GATE.settings}
LEARNING_RATE = 1e-4 if _GATE.pretrained else plan.LEARNING_RATE
OUTPUT = "model"
VOCABULARY = 64


def make_model() -> Any:
    """The same weights in every process, as a pretrained model has."""
    torch.manual_seed(0)
    if _GATE.pretrained:
        torch.set_flush_denormal(True)  # denormal numbers slow a CPU down severalfold
        return AutoModelForCausalLM.from_pretrained(_GATE.pretrained).train()
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    return LlamaForCausalLM(LlamaConfig(vocab_size=VOCABULARY, initializer_range=0.1, **sizes))


def make_dataset() -> list[dict[str, Any]]:
    """In the tiny task, the first two tokens of a sample are its index. The others count upwards."""
    if _GATE.pretrained:
        return _pretrained_rows("train")
    indices = torch.arange(SAMPLES).unsqueeze(1)
    tokens = torch.cat([indices // VOCABULARY, (indices + torch.arange(7)) % VOCABULARY], dim=1)
    return [{"input_ids": row, "labels": row} for row in tokens]


def make_held_out() -> list[dict[str, Any]]:
    """The tiny task has no other samples than those that it trains on."""
    if _GATE.pretrained:
        return _pretrained_rows("held_out")
    return make_dataset()


def indices_of(input_ids: Any) -> list[int]:
    return [_indices()[tuple(row)] for row in input_ids.tolist()]


@cache
def _indices() -> dict[tuple[int, ...], int]:
    return {tuple(row["input_ids"].tolist()): index for index, row in enumerate(make_dataset())}


def _pretrained_rows(part: str) -> list[dict[str, Any]]:
    return [{"input_ids": row, "labels": row} for row in load_file(Path(_GATE.pretrained, TOKENS))[part]]
