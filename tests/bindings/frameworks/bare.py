"""The least that a framework has to implement for local steps."""

import torch

from kvstore.bindings.frameworks.life_cycle import TrainingRunSpec
from kvstore.bindings.frameworks.local_run import Framework


class BareFramework(Framework):
    """A model that the test edits by hand, without optimizers, data or checkpoints."""

    def __init__(self, model):
        self.spec = TrainingRunSpec(model, torch.device("cpu"), "")

    def optimizers(self):
        return []

    def replica_state(self):
        return []

    def save_state(self, run):
        return {}
