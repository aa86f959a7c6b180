"""accelerate loops without shared data, on each of two launched machines. The argument names the method."""

import os
import sys

import pytest
import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader

from kvstore.bindings.accelerate import compress_gradients, use_local_steps
from kvstore.errors import ConfigError

METHOD = sys.argv[1]
MACHINE = int(os.environ["DMLC_WORKER_ID"])


def train(data_seed, trains_other_model=False, is_average=False):
    """Train for one epoch of a shuffled, prepared loader, with a second prepared model that requires gradients."""
    accelerator = Accelerator(cpu=True)
    data = torch.randn(32, 8, generator=torch.Generator().manual_seed(data_seed))
    torch.manual_seed(MACHINE)
    model, other = torch.nn.Linear(8, 4), torch.nn.Linear(4, 4)
    model, other, optimizer, loader = accelerator.prepare(
        model, other, torch.optim.SGD(model.parameters(), 0.1), DataLoader(data, 4, shuffle=True)
    )
    other_optimizer = torch.optim.SGD(other.parameters(), 0.1 * trains_other_model)
    if METHOD == "local":
        local = use_local_steps(accelerator, model, optimizer)
        if is_average:
            local.register_average(other)
    else:
        compress_gradients(accelerator, model)

    try:
        for batch in loader:
            accelerator.backward(other(model(batch)).square().mean())
            for stepped in (optimizer, other_optimizer):
                stepped.step()
                stepped.zero_grad()
        if METHOD == "local":
            local.finish()
    finally:
        accelerator.free_memory()


with pytest.raises(ConfigError, match=r"all machines have the same dataset.*share_data"):
    train(data_seed=0)
if METHOD == "local":
    with pytest.raises(ConfigError, match="trains another prepared model"):
        train(data_seed=MACHINE, trains_other_model=True)
    train(data_seed=MACHINE, trains_other_model=True, is_average=True)
train(data_seed=MACHINE)
sys.stdout.write("trained on its own data\n")
