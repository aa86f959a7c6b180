"""Loads saved models as a user would: `python -m scripts.tools.spot.evaluate LOOP FOLDER...`.

Its last line is JSON: for each folder a digest of the weights, and the loss as a share of the untrained model's.
"""

from __future__ import annotations

import hashlib
import json
import sys
from typing import Any

import torch
from transformers import AutoModelForCausalLM

from scripts.tools.spot.task import make_held_out, make_model


def load(loop: str, folder: str) -> Any:
    if loop == "sft":
        from peft import PeftModel

        return PeftModel.from_pretrained(make_model(), folder)
    model, report = AutoModelForCausalLM.from_pretrained(folder, output_loading_info=True)
    if any(report.values()):
        raise ValueError(f"{folder} does not fit the model: {report}")
    return model


def digest(model: Any) -> str:
    return hashlib.sha256(b"".join(tensor.numpy().tobytes() for tensor in model.state_dict().values())).hexdigest()


def main(loop: str, *folders: str) -> None:
    batch = torch.utils.data.default_collate(make_held_out())
    with torch.no_grad():
        untrained = make_model()(**batch).loss.item()
        models = [load(loop, folder) for folder in folders]
        print(json.dumps([(digest(model), model(**batch).loss.item() / untrained) for model in models]))


if __name__ == "__main__":
    main(*sys.argv[1:])
