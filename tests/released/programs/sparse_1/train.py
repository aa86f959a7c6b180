# gradkv launch -n 2 -s 2 -- python train.py
import torch
from kvstore.bindings.torch import DistributedOptimizer, ServerEmbedding

model = torch.nn.Sequential(
    ServerEmbedding(100_000, 16, "adagrad", {"learning_rate": 0.1}, init_std=0.1),
    torch.nn.Linear(16, 1),
)
optimizer = DistributedOptimizer(
    torch.optim.SGD(model.parameters(), lr=0.1), model, compression_params={"type": "auto"}
)
torch.manual_seed(optimizer.kvstore.rank)  # different data on each worker

for step in range(100):
    items = torch.randint(100, (64,)) * 999
    optimizer.zero_grad()
    loss = torch.nn.functional.mse_loss(model(items)[:, 0], (items % 3).float())  # pulls the rows of these items
    loss.backward()
    optimizer.step()  # also pushes their gradients
print(f"loss {loss.item():.4f}")
