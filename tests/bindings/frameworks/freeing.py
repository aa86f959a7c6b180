"""A model for the tests of freeing, and weak references to its memory."""

import gc

import torch
from torch.multiprocessing.reductions import StorageWeakRef


class Net(torch.nn.Module):
    """It has a trained and a frozen layer, and a buffer."""

    def __init__(self):
        super().__init__()
        self.frozen = torch.nn.Linear(4, 4).requires_grad_(False)
        torch.nn.init.eye_(self.frozen.weight)
        torch.nn.init.zeros_(self.frozen.bias)
        self.trained = torch.nn.Linear(4, 4)
        self.register_buffer("scale", torch.ones(4))

    def forward(self, x):
        return {"loss": self.trained(self.frozen(x) * self.scale).square().mean()}


class Watched:
    """Watches the storages of a model, its gradients and its optimizer, which a mere view would keep alive too."""

    def __init__(self, model, optimizer=None):
        tensors = dict(model.state_dict())
        for name, parameter in model.named_parameters():
            if parameter.grad is not None:
                tensors[f"gradient of {name}"] = parameter.grad
            if optimizer is not None and parameter.requires_grad:
                tensors[f"moment of {name}"] = optimizer.state[parameter]["exp_avg"]
        self._storages = {name: StorageWeakRef(tensor.untyped_storage()) for name, tensor in tensors.items()}

    def alive(self):
        """Return the names of the tensors whose memory is still allocated."""
        return [name for name, storage in self._storages.items() if not storage.expired()]


def assert_freed(train):
    """`train` returns a trained model and its AdamW. One collection has to free both."""
    watched = Watched(*train())
    gc.collect()
    assert watched.alive() == []
