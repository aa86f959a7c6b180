"""A language model's loss on text that is unrelated to its fine-tuning: Python's language reference."""

from __future__ import annotations

from pydoc_data.topics import topics
from typing import Any

import torch
from torch import Tensor

PASSAGES = 32
TOKENS = 64
IGNORED = -100


class UnrelatedLoss:
    """Create it before the model's vocabulary is cut to `task_tokens`.

    The model reads all tokens, and those outside the cut vocabulary have their pretrained embeddings. Only the tokens
    within that vocabulary are predicted.
    """

    def __init__(self, model: Any, tokenizer: Any, task_tokens: Tensor) -> None:
        passages = []
        for topic in sorted(topics.values(), key=len)[-PASSAGES:]:
            words = topic.split()
            passages.append(" ".join(words[len(words) // 2 :][:TOKENS]))
        tokens = torch.tensor([row[:TOKENS] for row in tokenizer(passages).input_ids])
        vocabulary = task_tokens.unique()
        self._known = torch.isin(tokens, vocabulary)
        self._labels = torch.searchsorted(vocabulary, tokens).where(self._known, IGNORED)
        self._pretrained = model.get_input_embeddings()(tokens).detach()

    def __call__(self, model: Any) -> float:
        embeddings = self._pretrained.clone()
        embeddings[self._known] = model.get_input_embeddings()(self._labels[self._known])
        return float(model(inputs_embeds=embeddings, labels=self._labels, use_cache=False).loss)
