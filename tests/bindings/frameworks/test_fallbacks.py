"""An optimization whose private member is gone warns once and lets training go on, unless results would change."""

from types import SimpleNamespace

import pytest

from kvstore.errors import NotSupportedError
from kvstore.torch_internals import for_each, warn_of_missing

pytestmark = pytest.mark.slow


@pytest.fixture
def torch():
    return pytest.importorskip("torch")


@pytest.fixture
def warnings(caplog):
    warn_of_missing.cache_clear()
    return lambda member: sum(f"{member} is missing in" in message for message in caplog.messages)


@pytest.mark.parametrize("method", ["add", "add_", "sub", "sub_", "copy_", "norm"])
def test_a_loop_stands_in_for_a_fused_operation(torch, method, monkeypatch, warnings):
    def results():
        tensors = [torch.tensor([3.0, 4.0]), torch.tensor([-2.0])]
        if method == "norm":
            tensors = for_each(method, tensors, dtype=torch.float64)
        elif method.endswith("_"):
            for_each(method, tensors, [3 * tensor for tensor in tensors])
        else:
            tensors = for_each(method, tensors, [3 * tensor for tensor in tensors])
        return [(tensor.dtype, tensor.tolist()) for tensor in tensors]

    fused = results()
    monkeypatch.delattr(torch, f"_foreach_{method}")
    assert results() == results() == fused
    assert warnings(f"_foreach_{method}") == 1


def test_collectives_are_not_counted_without_the_list_of_groups(torch, monkeypatch, warnings):
    from kvstore.bindings.torch.local_steps.collectives import CollectiveWatch

    monkeypatch.delattr(torch.distributed.distributed_c10d, "_world")
    watch = CollectiveWatch([0])
    watch.step(is_round=False)
    watch.step(is_round=False)
    assert warnings("pg_group_ranks") == 1


def test_a_parameter_that_hides_its_hooks_is_taken_to_have_one(torch, warnings):
    from kvstore.bindings.torch.internals import may_have_gradient_hook

    assert not may_have_gradient_hook(torch.ones(1, requires_grad=True))
    assert may_have_gradient_hook(SimpleNamespace())
    assert warnings("_post_accumulate_grad_hooks") == 1


@pytest.mark.parametrize("member", ["ddp_handler", "register_comm_hook"])
def test_accelerate_keeps_its_initial_broadcast(torch, member, monkeypatch, warnings, request):
    accelerate = pytest.importorskip("accelerate")
    from kvstore.bindings.accelerate import internals

    request.addfinalizer(lambda: accelerate.state.AcceleratorState._reset_state(True))
    accelerator, own = accelerate.Accelerator(cpu=True), set()
    monkeypatch.delattr(accelerator if member == "ddp_handler" else accelerate.DistributedDataParallelKwargs, member)
    assert not internals.has_initial_broadcast(accelerator), "the user would be told to skip it"
    internals.replace_initial_broadcast(accelerator, lambda module: own)
    models = torch.nn.Linear(1, 1), torch.nn.Linear(1, 1)
    assert accelerator.prepare(*models) == models
    assert warnings(member) == 1

    excluded = torch.nn.Linear(1, 1)
    own.add(id(excluded.weight))
    with pytest.raises(NotSupportedError, match=member):
        accelerator.prepare(excluded)
