"""What PyTorch lets a training loop do with a model and an optimizer gives the same result on two workers."""

import copy
import io
import threading

import pytest

from kvstore.errors import ConfigError, ParameterError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from torch.nn.utils import clip_grad_norm_  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402

from kvstore.bindings.torch import DistributedOptimizer  # noqa: E402

pytestmark = pytest.mark.slow


def sgd(parameters):
    return torch.optim.SGD(parameters, 0.1, momentum=0.9)


@pytest.fixture
def compare(make_job, regression, monkeypatch):
    """`compare(loop, ...)` runs `loop(net, optimizer, rank)` on two workers, and alone with the rank None."""
    monkeypatch.setattr("kvstore.bindings.torch.optimizer.exchange.MIN_FUSED_ELEMENTS", 1)
    monkeypatch.setattr("kvstore.bindings.torch.optimizer.exchange.MAX_FUSED", 1)

    def run(loop, make=sgd, average=False, tolerance=1e-5, **options):
        def train(store):
            net = regression.model(store.rank)
            optimizer = DistributedOptimizer(make(net.parameters()), net.named_parameters(), store, **options)
            return net, loop(net, optimizer, store.rank), store.round

        alone = regression.model()
        expected = loop(alone, make(alone.parameters()), None)
        nets, results, rounds = zip(*make_job(2, 1, average=average).parallel(train), strict=True)
        regression.check(list(nets), alone, tolerance)
        return expected, results, rounds[0]

    return run


@pytest.mark.parametrize("average", [False, True])
def test_a_line_search_decides_by_the_mean_loss(compare, regression, average):
    def loop(net, optimizer, rank):
        calls = []

        def closure():
            net.zero_grad()
            loss = regression.loss(net, 0, rank)
            loss.backward()
            calls.append(1)
            return loss

        return [float(optimizer.step(closure).detach()) for _ in range(2)], len(calls)

    def lbfgs(parameters):
        return torch.optim.LBFGS(parameters, max_iter=4, line_search_fn="strong_wolfe")

    (losses, calls), (first, second), _ = compare(loop, lbfgs, average, 1e-3)
    assert first == second
    assert first == (pytest.approx(losses, rel=1e-3), calls)


def test_the_mean_loss_is_exact_under_any_compression_and_needs_no_loss_from_every_rank(make_job):
    class Custom(torch.optim.SGD):
        def step(self, closure=None, factor=1):
            return closure() and closure() * factor

    def train(store):
        inner = Custom([torch.ones(1, requires_grad=True)], 0.1)
        optimizer = DistributedOptimizer(inner, None, store, {"type": "2bit", "threshold": 1.0})
        found = optimizer.step(lambda: 0.1 * (store.rank + 1), factor=2)
        return found, optimizer.step(lambda: [0, 0.25][store.rank]), optimizer.step(lambda: None)

    first, second = make_job(2, 1).parallel(train)
    assert first == second == (0.1 + 0.2, 0.125, None)


def test_a_closure_may_follow_backward_or_end_an_accumulation(compare, regression):
    """As in Lightning's manual and automatic optimization. Neither costs a second round."""

    def loop(net, optimizer, rank):
        def last_pass():
            regression.loss(net, 2, rank).backward()
            clip_grad_norm_(optimizer.param_groups[0]["params"], 0.1)

        for _ in range(2):
            optimizer.zero_grad()
            regression.loss(net, 0, rank).backward()
            regression.loss(net, 1, rank).backward()
            optimizer.step(lambda: None)
            optimizer.zero_grad()
            regression.loss(net, 3, rank).backward()
            optimizer.step(closure=last_pass)

    assert compare(loop, backward_passes_per_step=2)[2] == 4


@pytest.mark.parametrize("calls", ["synchronize unscale clip", "unscale clip", "unscale", ""])
def test_a_grad_scaler_sees_means_also_after_fewer_passes_than_announced(compare, regression, calls):
    def loop(net, optimizer, rank):
        scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
        for batch in range(4):
            net.zero_grad()
            loss = regression.loss(net, batch, rank)
            scaler.scale(loss * float("inf") if batch == 1 and rank != 0 else loss).backward()
            if "synchronize" in calls and rank is not None:
                optimizer.synchronize()
            if "unscale" in calls:
                scaler.unscale_(optimizer)
            if "clip" in calls:
                clip_grad_norm_(net.parameters(), 0.1)
            scaler.step(optimizer)
            scaler.update()
        return scaler.get_scale()

    assert compare(loop, backward_passes_per_step=3) == (512, (512, 512), 4)


def test_clipping_a_short_accumulation_needs_synchronize(compare, regression):
    def loop(net, optimizer, rank):
        for passes in (3, 2, 1):
            optimizer.zero_grad()
            for batch in range(passes):
                regression.loss(net, batch, rank).backward()
            if passes == 2 and rank is not None:
                optimizer.synchronize()
            clip_grad_norm_(net.parameters(), 0.1)
            if passes > 1:
                optimizer.step()
        if rank is not None:
            with pytest.raises(ConfigError, match=r"call synchronize\(\)"):
                optimizer.step()

    assert compare(loop, backward_passes_per_step=3)[2] == 2


@pytest.mark.parametrize("calls", ["clip", "synchronize clip", ""])
@pytest.mark.parametrize("uses_closure", [False, True])
def test_means_may_be_clipped_only_if_a_rank_without_a_batch_has_them_too(make_job, calls, uses_closure):
    def train(store):
        weight = torch.zeros(1, requires_grad=True)
        optimizer = DistributedOptimizer(torch.optim.SGD([weight], 1.0), None, store)

        def closure():
            if store.rank == 0:
                (4 * weight).sum().backward()
            if "synchronize" in calls:
                optimizer.synchronize()
            if "clip" in calls:
                clip_grad_norm_([weight], 0.5)

        try:
            optimizer.step(closure if uses_closure else closure())
        except ConfigError as error:
            return "call synchronize()" in str(error), weight.item()
        return weight.item()

    expected = {"clip": [(True, 0), -2], "synchronize clip": [pytest.approx(-0.5)] * 2, "": [-2, -2]}
    assert make_job(2, 1).parallel(train) == expected[calls]


def test_partial_sums_may_be_modified_although_the_last_pass_skips_a_head(make_job):
    def train(store):
        trunk, *heads = weights = [torch.zeros(1, requires_grad=True) for _ in range(3)]
        optimizer = DistributedOptimizer(torch.optim.SGD(weights, 1.0), None, store, backward_passes_per_step=2)
        for head in heads:
            ((4 + 4 * store.rank) * (trunk + head)).sum().backward()
            torch.nn.utils.clip_grad_value_(weights, 5)
        optimizer.step()
        return [weight.item() for weight in weights]

    assert make_job(2, 1).parallel(train) == [[-5, -4.5, -5]] * 2


def test_any_number_of_passes_on_each_rank(compare, regression):
    def loop(net, optimizer, rank):
        for batch in range(3):
            optimizer.zero_grad()
            loss, passes = regression.loss(net, batch, rank), batch + 1 + (rank or 0)
            for _ in range(passes):
                (loss / passes).backward(retain_graph=True)
            optimizer.step()
        if rank is not None:
            regression.loss(net, 0, rank).backward()
            clip_grad_norm_(net.parameters(), 0.1)
            with pytest.raises(ConfigError, match=r"call synchronize\(\)"):
                optimizer.step()

    assert compare(loop, backward_passes_per_step=None)[2] == 3


@pytest.mark.parametrize("passes", [1, None])
def test_sync_when_makes_backward_return_with_the_means(compare, regression, passes):
    """The first gradients come from a nested backward pass, and a pass before the last one sends nothing."""
    here = threading.local()

    def loop(net, optimizer, rank):
        for batch in range(3):
            for here.last in (False, True):
                inputs = regression.inputs[2 * batch + here.last, slice(None) if rank is None else slice(rank, None, 2)]
                checkpoint(net[2], net[:2](inputs), use_reentrant=True).square().mean().backward()
            clip_grad_norm_(net.parameters(), 0.1)
            optimizer.step()
            net.zero_grad()

    assert compare(loop, backward_passes_per_step=passes, sync_when=lambda: here.last)[2] == 3


def test_the_zero_grad_of_the_module_gives_up_a_step(compare, regression):
    def loop(net, optimizer, rank):
        for batch in range(3):
            net[0](regression.inputs[batch]).sum().backward()
            net.zero_grad()
            regression.loss(net, batch, rank).backward()
            optimizer.step()
            optimizer.zero_grad(set_to_none=False)

    compare(loop)


def test_a_gradient_penalty_and_an_average_of_the_weights(compare, regression):
    def loop(net, optimizer, rank):
        averaged = torch.optim.swa_utils.AveragedModel(net)
        for batch in range(3):
            optimizer.zero_grad()
            inputs = regression.inputs[batch, slice(None) if rank is None else slice(rank, None, 2)].clone()
            (slope,) = torch.autograd.grad(net(inputs.requires_grad_()).sum(), inputs, create_graph=True)
            if rank == 0:  # neither touches the gradients that are exchanged
                torch.autograd.grad(net(inputs).sum(), list(net.parameters()))
                averaged(inputs).sum().backward()
            (regression.loss(net, batch, rank) + slope.square().mean()).backward()
            optimizer.step()
            averaged.update_parameters(net)
        return averaged.module

    expected, found, rounds = compare(loop)
    regression.check(list(found), expected)
    assert rounds == 3


def test_a_hook_from_before_wrapping_sees_the_means(compare, regression):
    def clipping(parameters):
        optimizer = sgd(parameters := list(parameters))
        optimizer.register_step_pre_hook(lambda *_: clip_grad_norm_(parameters, 0.1) is None or None)
        return optimizer

    def loop(net, optimizer, rank):
        regression.loss(net, 0, rank).backward()
        optimizer.step()

    compare(loop, clipping)


def test_copies_are_plain_optimizers_and_assignments_reach_the_wrapped_one(regression, caplog):
    net = regression.model()
    optimizer = DistributedOptimizer(sgd(net.parameters()), net.named_parameters(), "device")
    regression.loss(net, 0).backward()
    optimizer.param_groups = optimizer.param_groups
    optimizer.defaults = {**optimizer.defaults, "lr": 0.5}
    optimizer.state = optimizer.state.copy()
    optimizer.step()
    assert type(optimizer.wrapped.param_groups[0]) is dict
    assert optimizer.wrapped.defaults["lr"] == 0.5
    torch.save((net, optimizer), file := io.BytesIO())
    file.seek(0)
    for other_net, other in (copy.deepcopy((net, optimizer)), torch.load(file, weights_only=False)):
        assert type(other) is torch.optim.SGD
        assert torch.equal(other.state[other_net[0].bias]["momentum_buffer"], net[0].bias.grad)
        regression.loss(other_net, 1).backward()
        other.step()
    assert optimizer.kvstore.round == 1


def test_a_copy_does_not_step_in_a_job_until_it_is_wrapped_again(make_job, regression, monkeypatch):
    job = make_job(2)
    monkeypatch.setattr("kvstore.bindings.torch.optimizer.stepping.joined", lambda name: job.stores[0])

    def train(store):
        net = regression.model()
        net, copied = copy.deepcopy((net, DistributedOptimizer(sgd(net.parameters()), net, store)))
        with pytest.raises(ConfigError, match=r"is a plain SGD.*wrap it again"):
            copied.step()
        optimizer = DistributedOptimizer(copied, net, store)
        regression.loss(net, 0, store.rank).backward()
        optimizer.step()
        return torch.nn.utils.parameters_to_vector(net.parameters())

    assert torch.equal(*job.parallel(train))


def test_sync_when_takes_a_function(regression):
    with pytest.raises(ParameterError, match=r"sync_when: got True, .* a function"):
        DistributedOptimizer(sgd(regression.model().parameters()), None, "device", sync_when=True)
