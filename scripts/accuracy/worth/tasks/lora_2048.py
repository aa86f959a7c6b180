"""LoRA on the last layer of pythia-14m, with 2,048 tokens a step.

The frozen layers' output is computed once and kept in `build/`. Only the commonest tokens are predicted.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import peft
import torch
import transformers
from torch import Tensor, nn

from scripts.accuracy.language import LENGTH, bible
from scripts.accuracy.worth.common.causal import PYTHIA
from scripts.accuracy.worth.task import REAL_JOB, Task, split

PREDICTED_TOKENS = 1000
RANK = 32
IGNORED = -100
FEATURES = Path(__file__).resolve().parents[4] / "build" / "pythia-14m-before-last-layer.pt"


class LastLayer(nn.Module):
    def __init__(self, model: Any, predicted: Tensor) -> None:
        super().__init__()
        self.body = model.base_model
        self.body.layers, self.body.embed_in = self.body.layers[-1:], nn.Identity()
        peft.inject_adapter_in_model(peft.LoraConfig(r=RANK, lora_alpha=RANK, target_modules="all-linear"), self.body)
        self.head = nn.Parameter(model.get_output_embeddings().weight.data[predicted], requires_grad=False)

    def forward(self, features: Tensor, labels: Tensor) -> dict[str, Tensor]:
        logits = self.body(inputs_embeds=features, use_cache=False).last_hidden_state[:, :-1] @ self.head.T
        return {"loss": nn.functional.cross_entropy(logits.flatten(0, 1), labels[:, 1:].flatten())}


@torch.no_grad()
def _write_features() -> None:
    tokens = transformers.AutoTokenizer.from_pretrained(PYTHIA)(bible()).input_ids
    rows = torch.tensor(tokens).unfold(0, LENGTH, LENGTH)
    body = transformers.AutoModel.from_pretrained(PYTHIA, dtype=torch.float32)
    body.layers, body.final_layer_norm = body.layers[:-1], nn.Identity()
    features = torch.cat([body(part, use_cache=False).last_hidden_state for part in rows.split(16)])
    FEATURES.parent.mkdir(exist_ok=True)
    draft = FEATURES.with_suffix(f".{os.getpid()}")
    torch.save((rows, features), draft)
    draft.replace(FEATURES)


def load() -> Task:
    if not FEATURES.exists():
        with torch.random.fork_rng():
            _write_features()
    rows, features = torch.load(FEATURES, mmap=True, weights_only=True)
    model = transformers.AutoModelForCausalLM.from_pretrained(PYTHIA, dtype=torch.float32)
    predicted = rows.flatten().bincount().topk(PREDICTED_TOKENS).indices
    classes = torch.full((model.config.vocab_size,), IGNORED)
    classes[predicted] = torch.arange(PREDICTED_TOKENS)
    samples = [{"features": one, "labels": labels} for one, labels in zip(features, classes[rows], strict=True)]
    training, held_out = split(samples, training=15_360, held_out=256)
    return Task(LastLayer(model, predicted), training, held_out, rate=8e-3, batch=4, arguments=REAL_JOB)
