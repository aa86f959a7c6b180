"""The two kinds of model that the published results are about: a multilayer perceptron and an LSTM language model."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor


def mlp(widths: Sequence[int]) -> Any:
    """Return fully connected layers with ReLU between them. `widths` includes the input and the classes."""
    layers = [part for shape in pairwise(widths) for part in (torch.nn.Linear(*shape), torch.nn.ReLU())]
    for linear in (layer for layer in layers if isinstance(layer, torch.nn.Linear)):
        # With PyTorch's default, a deep MLP's gradients are so small that 2bit would send only zeros at first.
        torch.nn.init.kaiming_normal_(linear.weight, nonlinearity="relu")
    return torch.nn.Sequential(*layers[:-1])


class LanguageModel(torch.nn.Module):
    """Maps tokens of shape (sequences, length) to the scores of each next token."""

    def __init__(self, tokens: int, width: int, layers: int) -> None:
        super().__init__()
        self.embedding = torch.nn.Embedding(tokens, width)
        self.lstm = torch.nn.LSTM(width, width, layers, batch_first=True)
        self.scores = torch.nn.Linear(width, tokens)

    def forward(self, tokens: Tensor) -> Tensor:
        scores: torch.Tensor = self.scores(self.lstm(self.embedding(tokens))[0])
        return scores


def summed_gradients(model: Any, inputs: Tensor, labels: Tensor) -> list[Tensor]:
    """Return the gradients of the cross-entropy, summed over the labels.

    MXNet scales gradients so, and leaves the division to the optimizer's `rescale_grad`. Its threshold of 0.5 is
    meant for such sums, and would be far too large for PyTorch's means.
    """
    loss = torch.nn.functional.cross_entropy(model(inputs).flatten(0, -2), labels.flatten(), reduction="sum")
    return list(torch.autograd.grad(loss, list(model.parameters())))
