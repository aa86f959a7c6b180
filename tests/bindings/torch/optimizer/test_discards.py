"""A gradient that the script clears without a step leaves nothing in the codec's state."""

import pytest

torch = pytest.importorskip("torch")

from kvstore.bindings.torch import DistributedOptimizer, Trainer  # noqa: E402

pytestmark = pytest.mark.slow

CODECS = [
    "2bit,threshold=0.5",
    "1bit",
    "topk,ratio=0.25",
    "dgc,ratio=0.25,warmup_stages=0",
    "powersgd,rank=1",
    "ef21,ratio=0.25",
    "fp16,momentum=0.5",
    "fp16,pull=eden",
]
CLEARINGS = {
    "optimizer": lambda model, optimizer: optimizer.zero_grad(),
    "model": lambda model, optimizer: model.zero_grad(),
    "in place": lambda model, optimizer: model.zero_grad(set_to_none=False),
    "through data": lambda model, optimizer: model.weight.grad.data.zero_(),
    "after synchronize": lambda model, optimizer: (optimizer.synchronize(), model.zero_grad()),
}


def zero_model():
    model = torch.nn.Linear(64, 64, bias=False)
    torch.nn.init.zeros_(model.weight)
    return model


def backward(model, size, seed=0):
    """Add a random gradient whose elements have the standard deviation `size`."""
    (model.weight * size * torch.randn(64, 64, generator=torch.Generator().manual_seed(seed))).sum().backward()


def wrapped(store, codec, **options):
    model = zero_model()
    return model, DistributedOptimizer(torch.optim.SGD(model.parameters(), 1.0), model, store, codec, **options)


def moved_after_a_discard(store, codec, clear, rank=0):
    """Return how far steps with zero gradients move the weights, after a huge gradient was cleared."""
    model, optimizer = wrapped(store, codec)
    backward(model, 1000, rank)
    clear(model, optimizer)
    for _ in range(3):
        backward(model, 0)
        optimizer.step()
        optimizer.zero_grad()
    return float(model.weight.detach().abs().max())


@pytest.mark.parametrize("codec", CODECS)
def test_no_codec_trains_on_a_discarded_gradient(make_job, codec):
    moved = make_job(2).parallel(lambda store: moved_after_a_discard(store, codec, CLEARINGS["model"], store.rank))
    assert moved == [0, 0]


@pytest.mark.parametrize("codec", ["topk,ratio=0.25", "ef21,ratio=0.25"])
@pytest.mark.parametrize("clearing", CLEARINGS)
def test_each_way_to_clear_discards(codec, clearing):
    assert moved_after_a_discard("device", codec, CLEARINGS[clearing]) == 0


def test_a_backward_pass_that_is_cleared_in_every_step_keeps_the_error_feedback_of_the_others():
    def train(has_other_loss):
        model, optimizer = wrapped("device", "topk,ratio=0.1")
        for step in range(150):
            if has_other_loss:
                backward(model, 100, 1000 + step)
                model.zero_grad()
            backward(model, 1, step)
            optimizer.step()
            model.zero_grad()
        return model.weight

    assert torch.equal(train(True), train(False))


def test_passes_that_accumulate_keep_their_residual_even_if_nothing_was_sent():
    model, optimizer = wrapped("device", "2bit,threshold=1")
    for _ in range(3):
        (model.weight * 0.4).sum().backward()
    optimizer.step()
    assert model.weight.unique().tolist() == [-1]


def test_clearing_through_data_also_discards_a_gradient_of_which_nothing_was_sent():
    model = torch.nn.ModuleList([zero_model(), zero_model()])
    optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), 1.0), model, "device", "2bit,threshold=1")
    (model[0].weight * 1000 + model[1].weight * 0.6).sum().backward()
    for weight in model.parameters():
        weight.grad.data.zero_()

    (model[0].weight * 0.6 + model[1].weight * 0.6).sum().backward()
    optimizer.step()
    assert not model[0].weight.any() and not model[1].weight.any()


def test_a_step_that_a_scaler_skips_leaves_no_residual():
    model = torch.nn.ModuleList([zero_model(), zero_model()])
    scaler = torch.amp.GradScaler("cpu")
    optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), 1.0), model, "device", "topk", scaler=scaler)
    for finite, overflowing in [(1000, torch.inf), (0, 0), (0, 0)]:
        model.zero_grad()
        scaler.scale((model[0].weight * finite + model[1].weight * overflowing).sum()).backward()
        scaler.step(optimizer)
        scaler.update()
    assert not model[0].weight.any() and not model[1].weight.any()


def test_a_step_that_only_rank_0_skips_is_discarded_by_all(make_job):
    def train(store):
        model, optimizer = wrapped(store, "ef21,ratio=0.25")
        backward(model, 1000, store.rank)
        if store.rank == 1:
            optimizer.step()

        # The next exchange shows the ranks that they differ, and the one after it restarts the codec.
        for _ in range(3):
            optimizer.zero_grad()
            backward(model, 0)
            optimizer.step()
        return bool(model.weight.grad.any())

    assert make_job(2).parallel(train) == [False, False]


def test_a_trainer_forgets_sums_that_no_update_has_used():
    model = zero_model()
    trainer = Trainer(model, torch.optim.SGD, {"lr": 1.0}, compression_params="topk")
    backward(model, 1000)
    trainer.allreduce_grads()
    model.zero_grad()
    trainer.step()
    assert not model.weight.any()
