"""Jobs within the test's process, whose ranks live in threads, and what one process makes of all workers' batches."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.cases.conftest import run_job
from tests.kvstore.conftest import make_job

__all__ = ["Regression", "make_job", "regression", "run_job"]


class Regression:
    """A small regression: 20 batches of 8 samples, of which each rank gets every second one."""

    def __init__(self, torch: Any) -> None:
        self.torch = torch
        self._drawing = threading.Lock()
        generator = torch.Generator().manual_seed(7)
        self.inputs = torch.randn(20, 8, 5, generator=generator)
        self.targets = self.inputs.sum(2, keepdim=True).sin()

    def model(self, seed: int = 0) -> Any:
        """Other weights for other seeds."""
        nn = self.torch.nn
        with self._drawing:  # all threads draw from one generator
            self.torch.manual_seed(seed)
            return nn.Sequential(nn.Linear(5, 16), nn.Tanh(), nn.Linear(16, 1))

    def loss(self, net: Any, batch: int, rank: int | None = None) -> Any:
        """The mean over a batch, or over a rank's half of it."""
        part = slice(None) if rank is None else slice(rank, None, 2)
        return self.torch.nn.functional.mse_loss(net(self.inputs[batch, part]), self.targets[batch, part])

    def trained_alone(self, make: Callable[[Any], Any], steps: int = 20) -> Any:
        """The model of seed 0 after one process has trained it with `make(parameters)` on whole batches."""
        net = self.model()
        optimizer = make(net.parameters())
        for batch in range(steps):
            optimizer.zero_grad()
            self.loss(net, batch).backward()
            optimizer.step()
        return net

    def check(self, nets: list[Any], expected: Any, tolerance: float = 1e-5) -> None:
        """All ranks have the same weights, bit for bit, and those of `expected` but for rounding."""
        for net in nets:
            for name, weight in net.state_dict().items():
                assert self.torch.equal(weight, nets[0].state_dict()[name]), name
                self.torch.testing.assert_close(weight, expected.state_dict()[name], rtol=tolerance, atol=tolerance)


@pytest.fixture
def regression() -> Iterator[Regression]:
    """See `Regression`. One thread per rank computes."""
    torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield Regression(torch)
    torch.set_num_threads(threads)
