# accelerate launch --multi_gpu --num_processes 2 train.py
import torch
from accelerate import Accelerator
from kvstore.bindings.accelerate import skip_initial_broadcast, use_local_steps  # added

accelerator = Accelerator()
skip_initial_broadcast(accelerator)  # added
model = torch.nn.Linear(64, 64)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.03)
data = 3 * torch.randn(4096, 64, generator=torch.Generator().manual_seed(0))
loader = torch.utils.data.DataLoader(data, batch_size=32)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
local = use_local_steps(accelerator, model, optimizer, sync_every="auto")  # added
loader = local.share_data(loader, epochs=1)  # added
for inputs in loader:
    loss = torch.nn.functional.mse_loss(model(inputs), inputs)
    accelerator.backward(loss)
    optimizer.step()
    optimizer.zero_grad()
print(f"final loss {loss:.3f}")
accelerator.end_training()
