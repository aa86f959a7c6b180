"""A process group within the test's process."""

import sys

import pytest


@pytest.fixture
def process_group(monkeypatch):
    """`process_group(size)` makes this process rank 0. If there are other ranks, collectives do nothing."""
    from torch import distributed
    from torch.testing._internal.distributed import fake_pg  # noqa: F401  # registers the backend

    def create(size):
        backend = "gloo" if size == 1 else "fake"
        distributed.init_process_group(backend, store=distributed.HashStore(), rank=0, world_size=size)
        return distributed.group.WORLD

    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)  # PyTorch wraps it for each group
    yield create
    if distributed.is_initialized():
        distributed.destroy_process_group()
