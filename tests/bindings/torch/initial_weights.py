"""A model with a large frozen base, for the checks that no binding sends weights that the ranks have already."""

from contextlib import contextmanager

import torch
import torch.distributed as dist
from torch import nn

from tests.bindings.frameworks.huggingface.probes import bytes_sent, sent_since

BASE_BYTES = 2**20


class Adapted(nn.Module):
    """All ranks have the same `base`. Its other tensors, one of each kind, depend on the seed."""

    def __init__(self, seed):
        super().__init__()
        torch.manual_seed(0)
        self.base = nn.Embedding(BASE_BYTES // 32, 8).requires_grad_(False)
        torch.manual_seed(seed)
        self.head = nn.Linear(8, 8)
        self.frozen = nn.Parameter(torch.randn(8), requires_grad=False)
        self.register_buffer("saved", torch.randn(8))
        self.register_buffer("unsaved", torch.randn(8), persistent=False)

    def forward(self, input_ids, labels=None):
        return {"loss": (self.head(self.base(input_ids)) + self.frozen + self.saved + self.unsaved).square().mean()}


def differing(model, seed=0):
    """The names of the tensors that are not those of `Adapted(seed)`."""
    with torch.random.fork_rng([]):
        expected = Adapted(seed)
    wanted = dict([*expected.named_parameters(), *expected.named_buffers()])
    found = [*model.named_parameters(), *model.named_buffers()]
    return [name for name, tensor in found if not torch.equal(tensor.cpu(), wanted[name].to(tensor.dtype))]


@contextmanager
def sends_base(times, ranks=(0,)):
    """Expect these ranks together to send `base` so often, and little else, by the kernel's counters."""
    before = bytes_sent()
    yield
    dist.barrier()  # the others have received everything then
    sent = torch.tensor(sent_since(before) if dist.get_rank() in ranks else 0)
    dist.all_reduce(sent)
    assert times <= sent / BASE_BYTES < times + 0.2, f"the base was sent {sent / BASE_BYTES:.2f} times"
