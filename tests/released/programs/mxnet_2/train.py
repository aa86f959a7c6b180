# gradkv launch -n 2 -s 2 -- python train.py
import torch
from kvstore.bindings.torch import Trainer

model = torch.nn.Linear(10, 1)
trainer = Trainer(model, "sgd", {"learning_rate": 0.1}, kvstore="dist_sync")  # or torch.optim.SGD, {"lr": 0.1}
torch.manual_seed(trainer.kvstore.rank)  # different data on each worker

for step in range(100):
    inputs = torch.randn(32, 10)
    model.zero_grad()
    loss = torch.nn.functional.mse_loss(model(inputs), inputs.sum(1, keepdim=True))
    loss.backward()
    trainer.step()
print(f"loss {loss.item():.4f}")
