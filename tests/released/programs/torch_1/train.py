# gradkv launch -n 2 -s 2 -- python train.py
import torch
from kvstore.bindings.torch import DistributedOptimizer

model = torch.nn.Linear(10, 1)
optimizer = DistributedOptimizer(
    torch.optim.SGD(model.parameters(), lr=0.1),
    model.named_parameters(),
    compression_params={"type": "auto"},
)
torch.manual_seed(optimizer.kvstore.rank)  # different data on each worker

for step in range(100):
    inputs = torch.randn(32, 10)
    optimizer.zero_grad()
    loss = torch.nn.functional.mse_loss(model(inputs), inputs.sum(1, keepdim=True))
    loss.backward()  # gradients are sent while this runs
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
print(f"loss {loss.item():.4f}")
