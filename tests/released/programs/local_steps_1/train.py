# gradkv launch -n 2 -- python train.py
import torch
from kvstore.bindings.torch import LocalSteps

model = torch.nn.Linear(10, 1)
inner = torch.optim.AdamW(model.parameters(), lr=0.02)
local = LocalSteps(model, optimizer=inner, sync_every="auto")
torch.manual_seed(local.kvstore.rank)  # different data on each worker

for step in range(500):
    inputs = torch.randn(32, 10)
    loss = torch.nn.functional.mse_loss(model(inputs), inputs.sum(1, keepdim=True))
    loss.backward()
    inner.step()
    inner.zero_grad()
    local.step()  # some of these calls begin or end a round
local.finish()  # one model on all workers
print(f"loss {loss.item():.4f}")
