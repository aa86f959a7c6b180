"""A held-out task: a small GPT-2 with dropout learns the Bible's characters from scratch, 2,048 a step."""

from __future__ import annotations

import torch
import transformers

from scripts.accuracy.language import LENGTH, bible
from scripts.accuracy.worth.task import REAL_JOB, Task, split


def load() -> Task:
    alphabet, text = torch.tensor(list(bible()[:1_000_000].encode())).unique(return_inverse=True)
    sizes = {"vocab_size": len(alphabet), "n_positions": LENGTH, "n_embd": 48, "n_layer": 1, "n_head": 3}
    config = transformers.GPT2Config(**sizes, attn_pdrop=0.0, bos_token_id=0, eos_token_id=0)
    samples = [{"input_ids": row, "labels": row} for row in text.unfold(0, LENGTH, LENGTH)]
    training, held_out = split(samples, training=14_848, held_out=512)
    return Task(transformers.GPT2LMHeadModel(config), training, held_out, rate=5e-3, batch=4, arguments=REAL_JOB)
