"""Shrinks a pretrained model's vocabulary to a task's tokens."""

from __future__ import annotations

from typing import Any, cast

from torch import Tensor


def cut_vocabulary(model: Any, tokens: Tensor) -> Tensor:
    """Keep only the tokens that occur, since the others would take most of a CPU's time. Return their new ids."""
    used, renumbered = tokens.unique(return_inverse=True)
    layers = filter(None, (model.get_input_embeddings(), model.get_output_embeddings()))
    for weight in {layer.weight for layer in layers}:  # the two may be tied
        weight.data = weight.data[used]
    model.config.vocab_size = len(used)
    return cast(Tensor, renumbered)
