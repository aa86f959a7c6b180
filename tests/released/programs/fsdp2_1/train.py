# torchrun --nproc-per-node 4 train.py
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from kvstore.bindings.torch import average_shards

torch.distributed.init_process_group("gloo")
torch.manual_seed(torch.distributed.get_rank())  # different data on each worker
mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("machines", "devices"))
model = torch.nn.Sequential(torch.nn.Linear(10, 32), torch.nn.Linear(32, 1))
for layer in model:
    fully_shard(layer, mesh=mesh)
fully_shard(model, mesh=mesh)
average_shards(model)  # this line is new
optimizer = torch.optim.SGD(model.parameters(), lr=0.02)

for step in range(100):
    inputs = torch.randn(32, 10)
    optimizer.zero_grad()
    loss = torch.nn.functional.mse_loss(model(inputs), inputs.sum(1, keepdim=True))
    loss.backward()
    optimizer.step()
print(f"loss {loss.item():.4f}")
torch.distributed.destroy_process_group()
