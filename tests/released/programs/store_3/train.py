# gradkv launch -n 2 -s 2 -- python train.py
import torch
import kvstore

kv = kvstore.create("dist_sync", average=True)
kv.set_gradient_compression({"type": "auto"})
model = torch.nn.Linear(10, 1)
weights = model.state_dict()  # shares its memory with the model
kv.broadcast(weights, out=weights)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
torch.manual_seed(kv.rank)  # different data on each worker

for step in range(100):
    inputs = torch.randn(32, 10)
    optimizer.zero_grad()
    loss = torch.nn.functional.mse_loss(model(inputs), inputs.sum(1, keepdim=True))
    loss.backward()
    gradients = {name: weight.grad for name, weight in model.named_parameters()}
    kv.pushpull(gradients, out=gradients)  # the mean over workers, in place
    optimizer.step()
print(f"loss {loss.item():.4f}")
kv.close()
