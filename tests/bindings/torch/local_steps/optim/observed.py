"""Observes which operations a block of code applies to tensors."""

import torch


class TensorOperations(torch.overrides.TorchFunctionMode):
    """Records each function that this thread applies to a tensor. Reading an attribute counts too."""

    def __init__(self):
        super().__init__()
        self.names = []

    def __torch_function__(self, function, types, args=(), kwargs=None):
        self.names.append(torch.overrides.resolve_name(function) or str(function))
        return function(*args, **(kwargs or {}))

    def on_values(self):
        """Return the recorded functions, except those that only read a tensor's attributes or make an alias of it."""
        metadata = (".__get__", ".detach", ".is_complex", ".stride", ".data_ptr")
        return [name for name in self.names if not name.endswith(metadata)]
