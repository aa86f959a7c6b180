"""Seconds to describe a frozen model of a billion parameters and ten million samples, beside one read of that model.

python scripts/bench/overhead/description.py   # needs 4 GB of memory, and pip install '.[trl]' in a clone
"""

from __future__ import annotations

import time

import datasets
import numpy as np
import peft
import torch
import transformers

from kvstore.bindings.torch.description.data import summarize_samples
from kvstore.bindings.torch.description.model import describe_configuration, describe_weights
from kvstore.bindings.torch.model.parameters import Parameters
from kvstore.group.description import Part, Subject, encode

SAMPLES, TOKENS, PARTS = 10_000_000, 512, 1000


def main() -> None:
    config = transformers.LlamaConfig(hidden_size=2048, intermediate_size=5632, num_hidden_layers=18)
    with torch.device("meta"):
        model = transformers.LlamaForCausalLM(config).bfloat16()
    for parameter in model.to_empty(device="cpu").parameters():
        parameter.data.fill_(-0.0123)
    parameters = Parameters(peft.get_peft_model(model, peft.LoraConfig()))
    tokens = np.arange(SAMPLES // PARTS * TOKENS, dtype=np.int32).reshape(-1, TOKENS)
    part = datasets.Dataset.from_dict({"input_ids": tokens, "labels": tokens})
    dataset = datasets.concatenate_datasets([part] * PARTS)

    began = time.perf_counter()
    parts = {
        Subject.CONFIGURATION: describe_configuration(parameters.module),
        Subject.WEIGHTS: describe_weights(parameters.frozen),
        Subject.DATA: Part(samples=summarize_samples(torch.utils.data.DataLoader(dataset))),
    }
    described = time.perf_counter()
    for tensor in parameters.frozen.values():
        tensor.sum()
    print(f"{sum(tensor.numel() for tensor in parameters.frozen.values()):,} frozen parameters, {SAMPLES:,} samples")
    print(f"description: {described - began:.3f} s, {len(encode(parts)):,} bytes")
    print(f"one read of the model: {time.perf_counter() - described:.3f} s")


if __name__ == "__main__":
    main()
