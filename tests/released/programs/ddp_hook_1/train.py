# torchrun --nproc-per-node 2 train.py
import torch
from kvstore.bindings.torch import codec_hook, wrap_in_ddp

torch.distributed.init_process_group("gloo")
torch.manual_seed(torch.distributed.get_rank())  # different data on each worker
model = wrap_in_ddp(torch.nn.Linear(10, 1))  # in place of DistributedDataParallel(...)
model.register_comm_hook(None, codec_hook())  # this line is new
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

for step in range(100):
    inputs = torch.randn(32, 10)
    optimizer.zero_grad()
    loss = torch.nn.functional.mse_loss(model(inputs), inputs.sum(1, keepdim=True))
    loss.backward()
    optimizer.step()
print(f"loss {loss.item():.4f}")
torch.distributed.destroy_process_group()
