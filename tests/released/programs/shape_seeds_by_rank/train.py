# torchrun --nproc-per-node 4 train.py
"""The processes of two replicas get their own seeds after `share_data`, so no two of them draw the same noise."""

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from kvstore.bindings.accelerate import use_local_steps

accelerator = Accelerator(cpu=True)
set_seed(1)
model, loader = torch.nn.Linear(8, 8), torch.utils.data.DataLoader(torch.randn(96, 8), 4)
model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters()), loader)
loader = use_local_steps(accelerator, model, optimizer, sync_every=3, replica_size=2).share_data(loader, epochs=1)
set_seed(1, device_specific=True)
noise = []
for batch in loader:
    noise.append(torch.randn(1))
    accelerator.backward(model(batch + noise[-1]).square().mean())
    optimizer.step()
    optimizer.zero_grad()
drawn = accelerator.gather(torch.cat(noise))
print(f"{len(drawn.unique())} different numbers in {len(drawn)}")
accelerator.end_training()
