# gradkv launch -n 2 -s 2 -- python train.py
import torch
from kvstore.bindings.torch import Module

module = Module(torch.nn.Linear(10, 1), torch.nn.functional.mse_loss, "dist_sync", optimizer_params={"lr": 0.1})
torch.manual_seed(module.kvstore.rank)  # different data on each worker
inputs = torch.randn(3200, 10)
data = torch.utils.data.TensorDataset(inputs, inputs.sum(1, keepdim=True))
loader = torch.utils.data.DataLoader(data, batch_size=32)
module.fit(loader, epochs=2)
print(f"loss {module.score(loader):.4f}")
