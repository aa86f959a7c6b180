# torchrun --nproc-per-node 2 train.py
import torch
from kvstore.bindings.torch import codec_hook

torch.distributed.init_process_group("gloo")
torch.manual_seed(torch.distributed.get_rank())  # different data on each worker
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(100, 100))
model.register_comm_hook(None, codec_hook())  # the only change to a DDP script
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
for step in range(100):
    optimizer.zero_grad()
    loss = model(torch.randn(32, 100)).square().mean()
    loss.backward()
    optimizer.step()
print(f"loss {loss:.4f}")
torch.distributed.destroy_process_group()
