"""Train a small character-level transformer on the sources of Python's standard library, with local steps (DiLoCo).

gradkv launch -n 2 -s 2 -- python scripts/examples/transformer.py [STEPS] [WIDTH]

The dataset has 5 MB. 1000 steps take four minutes of CPU time. Random guessing has a loss of 5.5.
The script then samples a few lines from the model, which look like Python but are meaningless.
"""

import os
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import cross_entropy

from kvstore.bindings.torch import LocalSteps

LENGTH, SEQUENCES = 64, 16  # context length, batch size per worker

steps = int(sys.argv[1]) if len(sys.argv) > 1 else 1000
WIDTH = int(sys.argv[2]) if len(sys.argv) > 2 else 128  # hidden size
sources = b"".join(path.read_bytes() for path in sorted(Path(os.__file__).parent.glob("*.py")))
text = torch.frombuffer(bytearray(sources), dtype=torch.uint8)  # 5 MB, a number from 0 to 255 for each character
train, test = text[:-32500], text[-32500:].view(500, LENGTH + 1)


class Transformer(nn.Module):
    """Returns the logits of the next character at each position."""

    def __init__(self) -> None:
        super().__init__()
        self.characters, self.places = nn.Embedding(256, WIDTH), nn.Embedding(LENGTH, WIDTH)
        layer = nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, dropout=0, batch_first=True, norm_first=True)
        self.layers = nn.TransformerEncoder(layer, 2, nn.LayerNorm(WIDTH), enable_nested_tensor=False)
        self.scores = nn.Linear(WIDTH, 256)

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        length = text.shape[1]
        mask = nn.Transformer.generate_square_subsequent_mask(length)  # causal mask
        inputs = self.characters(text) + self.places.weight[:length]
        scores: torch.Tensor = self.scores(self.layers(inputs, mask, is_causal=True))
        return scores


def loss(sequences: torch.Tensor) -> torch.Tensor:
    """Return the next-character prediction loss."""
    return cross_entropy(net(sequences[:, :-1].int()).flatten(0, 1), sequences[:, 1:].flatten().long())


torch.set_num_threads(1)  # the workers share this machine
net = Transformer()
inner = torch.optim.AdamW(net.parameters())
schedule = torch.optim.lr_scheduler.OneCycleLR(inner, max_lr=0.005, total_steps=steps)
local = LocalSteps(net, optimizer=inner, sync_every="auto")
local.register_state(schedule)  # included in checkpoints
kv = local.kvstore

torch.manual_seed(kv.rank)  # each worker samples different batches
start = time.monotonic()
for step in range(local.steps + 1, steps + 1):
    places = torch.randint(len(train) - LENGTH, (SEQUENCES, 1)) + torch.arange(LENGTH + 1)
    loss(train[places]).backward()
    inner.step()
    schedule.step()
    inner.zero_grad()
    local.step()
    if kv.rank == 0 and (step % 100 == 0 or step == steps):
        with torch.no_grad():
            print(f"step {step}: loss {loss(test):.2f} after {time.monotonic() - start:.0f} s", flush=True)
local.finish()

if kv.rank == 0:
    written = list(b"def ")
    for _ in range(200):
        scores = net(torch.tensor([written[-LENGTH:]]))[0, -1]
        written.append(int(scores.softmax(0).multinomial(1)))
    print(bytes(written).decode(errors="replace"))
