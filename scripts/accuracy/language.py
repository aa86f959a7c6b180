"""Language modelling tasks for the accuracy experiments, on the King James Bible (Debian's package bible-kjv).

`fine-tune` starts from EleutherAI/pythia-14m. `scratch` trains a Llama of one million parameters on whole words.
"""

from __future__ import annotations

import re
import shutil
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache
from typing import Any

import torch
import transformers
from torch import Tensor

PRETRAINED = "EleutherAI/pythia-14m"
LENGTH = 64
"""Tokens in a sequence."""
HELD_OUT = 200
"""Sequences that are never trained on."""
WORDS = 4096


@dataclass(frozen=True)
class LanguageTask:
    """A model, its data, and the batch size per worker and peak learning rate that suit it."""

    make: Callable[[], Any]
    train: Tensor
    held_out: Tensor
    batch: int
    rate: float

    def model(self, seed: int) -> Any:
        """Return a new model. Dropout is off, so that paired runs differ only in what is being compared."""
        torch.manual_seed(seed)
        return self.make().eval()

    def batches(self, seed: int, rank: int) -> Iterator[Tensor]:
        """Yield one worker's batches, without end."""
        generator = torch.Generator().manual_seed(1000 * seed + rank)
        while True:
            yield self.train[torch.randint(len(self.train), (self.batch,), generator=generator)]

    def held_out_loss(self, model: Any) -> float:
        with torch.no_grad():
            return float(torch.stack([model(part, labels=part).loss for part in self.held_out.split(4)]).mean())


@cache
def language_task(name: str) -> LanguageTask:
    """Return the task `scratch` or `fine-tune`."""
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    torch.set_flush_denormal(True)  # softmax tails are denormal, and slow down the CPU severalfold
    return {"scratch": _scratch, "fine-tune": _fine_tune}[name](bible())


def _scratch(text: str) -> LanguageTask:
    words = re.findall(r"\w+|\S", text.lower())
    ids = {word: number for number, (word, _) in enumerate(Counter(words).most_common(WORDS - 1), 1)}
    config = transformers.LlamaConfig(
        vocab_size=WORDS, hidden_size=96, intermediate_size=256, num_hidden_layers=2, num_attention_heads=3
    )
    train, held_out = _split([ids.get(word, 0) for word in words])
    return LanguageTask(lambda: transformers.LlamaForCausalLM(config), train, held_out, batch=3, rate=3e-3)


def _fine_tune(text: str) -> LanguageTask:
    def make() -> Any:
        return transformers.AutoModelForCausalLM.from_pretrained(PRETRAINED, dtype=torch.float32)

    train, held_out = _split(transformers.AutoTokenizer.from_pretrained(PRETRAINED)(text[:800_000])["input_ids"])
    return LanguageTask(make, train, held_out, batch=1, rate=2e-4)


def verses() -> list[tuple[str, str]]:
    """Return each verse's number, such as Ge1:1, and its text."""
    if not shutil.which("bible"):
        raise SystemExit("the language tasks need the program `bible`: apt install bible-kjv")
    output = subprocess.run(["bible", "-f", "gen1:1-rev22:21"], capture_output=True, text=True, check=True).stdout
    return re.findall(r"(?m)^(\S+) ?(.*)$", output)


def bible() -> str:
    return "\n".join(text for _, text in verses())


def _split(tokens: list[int]) -> tuple[Tensor, Tensor]:
    """Cut the tokens into sequences; return those for training and the held-out ones."""
    sequences = torch.tensor(tokens).unfold(0, LENGTH, LENGTH)
    shuffled = sequences[torch.randperm(len(sequences), generator=torch.Generator().manual_seed(0))]
    return shuffled[HELD_OUT:], shuffled[:HELD_OUT]
