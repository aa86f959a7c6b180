"""accelerate loops that count or seed for themselves, beside `share_data`. The argument names the function to run."""

import sys

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed

from kvstore.bindings.accelerate import use_local_steps


def prepare(accelerator, samples):
    model, loader = torch.nn.Linear(8, 8), torch.utils.data.DataLoader(torch.randn(samples, 8), 4, shuffle=True)
    return accelerator.prepare(model, torch.optim.AdamW(model.parameters(), 0.02), loader)


def train(accelerator, model, batch, optimizer, *schedulers):
    """Train on one batch, and return its size."""
    with accelerator.accumulate(model):
        accelerator.backward((model(batch) - batch).square().mean())
        for stepped in (optimizer, *schedulers):
            stepped.step()
        optimizer.zero_grad()
    return len(batch)


def loader_length():
    """The first epoch reads `len(loader)` batches with `next`. The second divides a sum by `len(loader)`."""
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=3)
    model, optimizer, loader = prepare(accelerator, 480)
    local = use_local_steps(accelerator, model, optimizer, sync_every="auto", balance=False)
    loader = local.share_data(loader, epochs=2)

    batches, length = iter(loader), len(loader)
    for _ in range(length // 3):
        for batch in [next(batches), next(batches), next(batches)]:
            train(accelerator, model, batch, optimizer)
    assert (length, list(batches)) == (60, [])

    assert sum(train(accelerator, model, batch, optimizer) for batch in loader) / len(loader) == 4
    local.finish()
    assert local.steps == 40


def step_limit():
    """The loop ends at a step limit from the prepared loader. By then it has used all its data and its schedule."""
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=4)
    model, optimizer, loader = prepare(accelerator, 480)
    scheduler = accelerator.prepare(torch.optim.lr_scheduler.LinearLR(optimizer.optimizer, 1, 0, total_iters=60))
    limit = 2 * len(loader) // 4
    local = use_local_steps(accelerator, model, optimizer, sync_every="auto")
    loader = local.share_data(loader, epochs=2)

    steps = samples = 0
    for batch in (batch for _ in range(2) for batch in loader):
        samples += train(accelerator, model, batch, optimizer, scheduler)
        steps += accelerator.sync_gradients
        if steps == limit:
            break
    local.finish()
    assert (limit, steps, samples) == (30, 30, 480)
    assert abs(optimizer.param_groups[0]["lr"]) < 1e-4
    accelerator.end_training()


def seeds_by_rank():
    """The processes of two replicas get their own seeds after `share_data`, so no two of them draw the same noise."""
    accelerator = Accelerator(cpu=True)
    set_seed(1)
    model, optimizer, loader = prepare(accelerator, 96)
    loader = use_local_steps(accelerator, model, optimizer, sync_every=3, replica_size=2).share_data(loader, epochs=1)
    set_seed(1, device_specific=True)

    noise = []
    for batch in loader:
        noise.append(torch.randn(1))
        train(accelerator, model, batch + noise[-1], optimizer)
    drawn = accelerator.gather(torch.cat(noise))
    assert len(drawn.unique()) == len(drawn) == 24
    accelerator.end_training()


if __name__ == "__main__":
    torch.manual_seed(0)  # every process has the same dataset
    globals()[sys.argv[1]]()
