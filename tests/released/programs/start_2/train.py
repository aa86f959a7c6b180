# gradkv launch -n 2 -- python train.py
import torch
from kvstore.bindings.torch import LocalSteps

model = torch.nn.Linear(100, 100)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
local = LocalSteps(model, optimizer=optimizer, sync_every="auto")
torch.manual_seed(local.kvstore.rank)  # different data on each worker
for step in range(300):
    optimizer.zero_grad()
    loss = model(torch.randn(32, 100)).square().mean()
    loss.backward()
    optimizer.step()
    local.step()
local.finish()  # all workers end with the same model
print(f"loss {loss:.4f}")
