"""The hooks for DistributedDataParallel take back a gradient that no optimizer has used."""

import pytest

torch = pytest.importorskip("torch")

import kvstore  # noqa: E402
from kvstore.bindings.torch import codec_hook, comm_hook  # noqa: E402
from kvstore.errors import ConfigError  # noqa: E402

pytestmark = pytest.mark.slow

HOOKS = {"codec_hook": codec_hook, "comm_hook": lambda codec: comm_hook(kvstore.create("device"), codec)}


@pytest.fixture(params=HOOKS)
def hooked(request):
    """Return a function that creates a model of zeros with a hook, in a process group of one rank."""

    def create(codec, **options):
        model = torch.nn.Linear(64, 64, bias=False)
        torch.nn.init.zeros_(model.weight)
        ddp = torch.nn.parallel.DistributedDataParallel(model, **options)
        ddp.register_comm_hook(None, HOOKS[request.param](codec))
        return ddp

    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    yield create
    torch.distributed.destroy_process_group()


def backward(ddp, size):
    (ddp(torch.eye(64)) * size).sum().backward()


@pytest.mark.parametrize("as_view", [False, True])
@pytest.mark.parametrize("set_to_none", [False, True])
def test_a_skipped_batch_leaves_no_residual(hooked, set_to_none, as_view):
    ddp = hooked("topk,ratio=0.25", gradient_as_bucket_view=as_view)
    optimizer = torch.optim.SGD(ddp.parameters(), 1.0)
    for size in (0, 1000, 0, 0):
        ddp.zero_grad(set_to_none)
        backward(ddp, size)
        if not size:
            optimizer.step()
    assert not ddp.module.weight.any()


@pytest.mark.parametrize("has_closure", [False, True])
@pytest.mark.parametrize("sizes", [(1000, 0, 0), (0, 1000, 0, 0)], ids=["first batch", "second batch"])
def test_a_batch_that_is_cleared_through_data_never_reaches_the_weights(hooked, sizes, has_closure):
    ddp = hooked("topk,ratio=0.25")
    weight = ddp.module.weight
    optimizer = torch.optim.SGD([weight], 1.0)
    for size in sizes:
        if has_closure and not size:
            optimizer.step(lambda: backward(ddp, 0))
        else:
            backward(ddp, size)
            if not size:
                optimizer.step()
        weight.grad.data.zero_()
    assert not weight.any()

    backward(ddp, 1)
    optimizer.step()
    assert weight.sum() == -0.25 * weight.numel()


@pytest.mark.parametrize("has_optimizer", [False, True])
def test_applied_gradients_keep_their_residual_with_or_without_an_optimizer(hooked, has_optimizer):
    ddp = hooked("2bit,threshold=1")
    weight = ddp.module.weight
    optimizer = torch.optim.SGD([weight], 1.0)
    for _ in range(3):
        ddp.zero_grad()
        backward(ddp, 0.4)
        if has_optimizer:
            optimizer.step()
        else:
            weight.data -= weight.grad
    assert weight.unique().tolist() == [-1]


def test_a_gradient_that_a_closure_computes_keeps_its_residual(hooked):
    ddp = hooked("2bit,threshold=1")
    optimizer = torch.optim.SGD(ddp.parameters(), 1.0)
    for _ in range(5):
        # This is how Lightning accumulates two batches.
        ddp.zero_grad()
        with ddp.no_sync():
            backward(ddp, 0.11)
        optimizer.step(lambda: backward(ddp, 0.11))
    assert ddp.module.weight.unique().tolist() == [-1]


def test_the_first_step_refuses_an_optimizer_that_the_codec_does_not_suit(hooked):
    ddp = hooked("dgc")
    backward(ddp, 1)
    torch.optim.Adam([torch.nn.Parameter(torch.ones(2))]).step()  # This one trains another model.
    with pytest.raises(ConfigError, match="ruins training"):
        torch.optim.Adam(ddp.parameters()).step()
    assert not ddp.module.weight.any()
    torch.optim.SGD(ddp.parameters(), 1.0).step()
