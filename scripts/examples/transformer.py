"""A small transformer learns to write Python from the standard library's sources, by local steps (DiLoCo).

kvstore-server launch -n 2 -s 2 -- python scripts/examples/transformer.py [STEPS] [WIDTH]

It reads 5 MB character by character. 1000 steps take four minutes of processor time, two on two cores, and bring the
loss from 5.5, which is a guess, to 1.57. Then it writes a few lines of its own: they look like Python and mean nothing.
"""

import os
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import cross_entropy

from kvstore.bindings.torch import LocalSteps

LENGTH, SEQUENCES = 64, 16  # characters that it looks back; sequences of each worker's batch

steps = int(sys.argv[1]) if len(sys.argv) > 1 else 1000
WIDTH = int(sys.argv[2]) if len(sys.argv) > 2 else 128  # of its layers
sources = b"".join(path.read_bytes() for path in sorted(Path(os.__file__).parent.glob("*.py")))
text = torch.frombuffer(bytearray(sources), dtype=torch.uint8)  # 5 MB, a number from 0 to 255 for each character
train, test = text[:-32500], text[-32500:].view(500, LENGTH + 1)


class Transformer(nn.Module):
    """Gives each next character a score, from the characters up to here."""

    def __init__(self) -> None:
        super().__init__()
        self.characters, self.places = nn.Embedding(256, WIDTH), nn.Embedding(LENGTH, WIDTH)
        layer = nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, dropout=0, batch_first=True, norm_first=True)
        self.layers = nn.TransformerEncoder(layer, 2, nn.LayerNorm(WIDTH), enable_nested_tensor=False)
        self.scores = nn.Linear(WIDTH, 256)

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        length = text.shape[1]
        mask = nn.Transformer.generate_square_subsequent_mask(length)  # nobody sees what comes later
        inputs = self.characters(text) + self.places.weight[:length]
        return self.scores(self.layers(inputs, mask, is_causal=True))


def loss(sequences: torch.Tensor) -> torch.Tensor:
    """Of predicting each character from those before it."""
    return cross_entropy(net(sequences[:, :-1].int()).flatten(0, 1), sequences[:, 1:].flatten().long())


torch.set_num_threads(1)  # the workers share this machine
net = Transformer()
inner = torch.optim.AdamW(net.parameters())
schedule = torch.optim.lr_scheduler.OneCycleLR(inner, max_lr=0.005, total_steps=steps)
local = LocalSteps(net, every=25)
local.register_state(inner, schedule)  # included in checkpoints
kv = local.kvstore

torch.manual_seed(kv.rank)  # each worker reads other parts of the text
start = time.monotonic()
for step in range(local.steps + 1, steps + 1):
    places = torch.randint(len(train) - LENGTH, (SEQUENCES, 1)) + torch.arange(LENGTH + 1)
    loss(train[places]).backward()
    inner.step()
    schedule.step()
    inner.zero_grad()
    local.step()  # every 25th call is a round
    if kv.rank == 0 and (step % 100 == 0 or step == steps):
        with torch.no_grad():
            print(f"step {step}: loss {loss(test):.2f} after {time.monotonic() - start:.0f} s", flush=True)

if kv.rank == 0:
    written = list(b"def ")
    for _ in range(200):
        scores = net(torch.tensor([written[-LENGTH:]]))[0, -1]
        written.append(int(scores.softmax(0).multinomial(1)))
    print(bytes(written).decode(errors="replace"))
