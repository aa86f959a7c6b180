"""Observes one process of a program: its output, warnings, steps, batches and samples, and its final model."""

import hashlib
import json
import logging
import os
import sys
from collections import Counter
from pathlib import Path

import numpy as np


class Probe:
    def __init__(self):
        self.printed, self.batches, self.steps, self.first_layer = [], [], Counter(), None
        self.warnings = []
        logging.getLogger("kvstore").addFilter(self._note_warning)
        np.random.seed(self.rank)
        if torch := sys.modules.get("torch"):  # the fork server has imported it
            from torch.optim.optimizer import register_optimizer_step_post_hook

            torch.manual_seed(0)
            torch.nn.modules.module.register_module_forward_pre_hook(self._count_batch)
            register_optimizer_step_post_hook(lambda optimizer, *_: self.steps.update([id(optimizer)]))

    @property
    def rank(self):
        return next((int(os.environ[name]) for name in ("DMLC_WORKER_ID", "LOCAL_RANK") if name in os.environ), 0)

    def _count_batch(self, module, inputs):
        if self.first_layer is None and inputs and not [*module.children()]:
            self.first_layer = module
        if module is self.first_layer and sys.modules["torch"].is_grad_enabled():
            self.batches.append(len(inputs[0]))

    def _note_warning(self, record):
        if record.levelno >= logging.WARNING and record.module != "peer_wait":  # a busy machine causes long waits
            self.warnings.append(record.getMessage())
        return True

    def print(self, *words):
        self.printed.append(" ".join(map(str, words)))

    def write_report(self, names):
        """Write `report.RANK.json`. `names` are the program's global variables."""
        steps = max(self.steps.values(), default=0)  # an optimizer may wrap another
        counts = steps, len(self.batches), sum(self.batches)
        model = hashlib.sha256()
        for weight in names["model"].parameters() if "model" in names else ():
            model.update((weight.to_local() if hasattr(weight, "to_local") else weight).detach().numpy().tobytes())
        report = {"printed": self.printed, "model": model.hexdigest(), "counts": counts, "warnings": self.warnings}
        Path(f"report.{self.rank}.json").write_text(json.dumps(report))
