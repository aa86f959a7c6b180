"""The warning that Muon needs more than the default two bits."""

import pytest

torch = pytest.importorskip("torch")
if not hasattr(torch.optim, "Muon"):
    pytest.skip("PyTorch has Muon from version 2.9", allow_module_level=True)

from kvstore.bindings.torch import DistributedOptimizer, codec_hook  # noqa: E402

pytestmark = pytest.mark.slow

CASES = [("Muon", "auto", 1), ("AdamW", "auto", 0), ("Muon", "auto,bits=3", 0), ("Muon", "auto,bits=2", 0)]


def train(model, optimizer):
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.ones(2, 8)).sum().backward()
        optimizer.step()


@pytest.mark.parametrize(("name", "compression", "warnings"), [*CASES, ("Muon", None, 0)])
def test_distributed_optimizer_warns_of_muon_with_default_bits(name, compression, warnings, caplog):
    model = torch.nn.Linear(8, 8, bias=False)
    train(model, DistributedOptimizer(getattr(torch.optim, name)(model.parameters()), model, "device", compression))
    assert caplog.text.count("Muon amplifies the noise") == warnings


@pytest.mark.parametrize(("name", "compression", "warnings"), CASES)
def test_the_hook_warns_once_and_then_stops_watching(name, compression, warnings, caplog):
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    try:
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8, bias=False))
        model.register_comm_hook(None, codec_hook(compression))
        train(model, getattr(torch.optim, name)(model.parameters()))
        torch.optim.Muon([torch.nn.Parameter(torch.ones(2, 2))]).step()  # of another model
    finally:
        torch.distributed.destroy_process_group()
    assert caplog.text.count("Muon amplifies the noise") == warnings
