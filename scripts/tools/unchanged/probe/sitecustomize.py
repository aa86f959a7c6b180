"""Records each step of a Trainer in steps.jsonl, and holds it at the step in ../gate.

So the scenario's events depend on progress, and not on speed. It also shows that gradkv's `sitecustomize` runs ours.
"""

from __future__ import annotations

import atexit
import functools
import gc
import json
import os
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from types import MethodType
from typing import Any


def observe(trainer_class: Any) -> None:
    original = trainer_class.train

    @functools.wraps(original)
    def train(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        trainer.get_batch_samples = MethodType(get_batch_samples, trainer)  # Unsloth replaces the class's method
        return original(trainer, *args, **kwargs)

    def get_batch_samples(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        batches, items = type(trainer).get_batch_samples(trainer, *args, **kwargs)
        if batches:
            record(trainer, batches)
        while trainer.state.global_step >= int(Path("../gate").read_text()):  # the scenario has the deadline
            time.sleep(0.05)
        return batches, items

    trainer_class.train = train


def record(trainer: Any, batches: list[Mapping[str, Any]]) -> None:
    tokens = [batch[name].flatten() for batch in batches for name in batch if name.endswith("input_ids")]
    text = " ".join(map(trainer.processing_class.decode, tokens))
    step = {"pid": os.getpid(), "step": trainer.state.global_step, "text": text}
    step["has_4bit_weights"] = any(getattr(weight, "bnb_quantized", False) for weight in trainer.model.parameters())
    moments = [state["state1"] for state in trainer.optimizer.state.values() if "state1" in state]
    step["has_8bit_state"] = any(moment.element_size() == 1 and moment.any() for moment in moments)
    with Path("steps.jsonl").open("a") as log:
        log.write(json.dumps(step) + "\n")


class AfterTrainer:
    """An import hook that finds nothing. It acts at the first import after that of the Trainer."""

    is_done = False

    def find_spec(self, *_: object) -> None:
        trainer_class = getattr(sys.modules.get("transformers.trainer"), "Trainer", None)
        if trainer_class is not None and not self.is_done:
            self.is_done = True
            observe(trainer_class)


sys.meta_path.insert(0, AfterTrainer())
# The scenario starts each tool four times, and garbage collection takes a quarter of its imports and its exit.
gc.set_threshold(1_000_000)
atexit.register(gc.freeze)
