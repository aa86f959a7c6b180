"""Edit detection reads many small tensors in few operations, and large states load without further copies."""

import tracemalloc

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from torch.utils._python_dispatch import TorchDispatchMode  # noqa: E402

from kvstore.bindings.torch import LocalSteps  # noqa: E402
from kvstore.bindings.torch.checkpoint import serialize  # noqa: E402
from kvstore.bindings.torch.edits import EditDetector  # noqa: E402
from kvstore.bindings.torch.model.parameters import Parameters  # noqa: E402

pytestmark = pytest.mark.slow

LLAMA_7B = [(16, 4096)] * 11 + [(16, 11008)] * 3
ODD = [(8, 64), (4, 1031), (7,), (3, 3001), (), (0, 3), (16, 512)] * 2


class Operations(TorchDispatchMode):
    count = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        self.count += not function.is_view and "empty" not in function.__name__
        return function(*args, **(kwargs or {}))


@pytest.mark.parametrize("layer", [LLAMA_7B, ODD], ids=["7B", "odd"])
@pytest.mark.costly
def test_a_step_with_448_tensors_takes_at_most_100_operations(make_job, layer):
    model = torch.nn.ParameterList(torch.ones(shape, dtype=torch.bfloat16) for shape in layer * 32)
    optimizer = torch.optim.AdamW(model.parameters())  # without gradients, it has no operations of its own
    local = LocalSteps(model, kvstore=make_job(1).stores[0], optimizer=optimizer, sync_every=12)
    for _ in range(3):
        with Operations() as operations:
            optimizer.step()
            local.step()
    assert len(model) == 448 and 4 < operations.count <= 100


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64])
def test_an_edit_of_one_element_is_found_in_its_tensor_alone(dtype):
    torch.manual_seed(0)
    shapes = [*ODD, (512, 512), (513, 513)]
    model = torch.nn.ParameterList(make(shape, dtype=dtype) for shape in shapes for make in (torch.randn, torch.ones))
    edits = EditDetector(parameters := Parameters(model))
    for name, tensor in parameters.tensors.items():
        with torch.autocast("cpu"):
            assert edits.detect([name]) == []  # in another bucket
        for index in (0, -1) if tensor.numel() else ():
            tensor.data.view(-1)[index] += 8
            assert edits.detect(parameters.tensors) == [name]


@pytest.mark.parametrize(("is_on_device", "copies"), [(False, 1), (True, 0)])
def test_a_large_optimizer_state_is_copied_on_the_host_only_if_it_stays_there(monkeypatch, is_on_device, copies):
    monkeypatch.setattr(serialize, "_moves_state", lambda _: is_on_device)
    torch.manual_seed(0)
    weights = [torch.zeros(2000, 1000, dtype=dtype, requires_grad=True) for dtype in (torch.float32, torch.bfloat16)]
    for weight in weights:
        weight.grad = torch.randn_like(weight)
    saved, loaded = torch.optim.AdamW(weights), torch.optim.AdamW(weights)
    saved.step()
    data = serialize.serialize(saved)
    tracemalloc.start()
    try:
        serialize.deserialize_into(loaded, data, "the state")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert round(peak / len(data)) == copies
    torch.testing.assert_close(loaded.state_dict()["state"], saved.state_dict()["state"], rtol=0, atol=0)
