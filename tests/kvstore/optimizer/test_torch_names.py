"""PyTorch's names for optimizer arguments give PyTorch's updates, or are refused."""

import numpy as np
import pytest

import kvstore
from kvstore.errors import ParameterError
from kvstore.optimizer.spec import make_spec


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "torch_name", "arguments", "torch_only"),
    [
        ("SGD", "SGD", {"lr": 0.1, "momentum": 0.9, "weight_decay": 0.1, "nesterov": False}, {}),
        ("Adam", "Adam", {"lr": 0.1, "betas": (0.8, 0.95), "eps": 0.1, "weight_decay": 0.1}, {}),
        ("AdamW", "AdamW", {"lr": 0.1, "betas": (0.8, 0.95), "eps": 0.1, "weight_decay": 0.1}, {}),
        ("RMSprop", "RMSprop", {"lr": 0.1, "alpha": 0.8, "weight_decay": 0.1}, {}),
        ("Adagrad", "Adagrad", {"lr": 0.1, "weight_decay": 0}, {}),
        ("DiLoCo", "SGD", {"lr": 0.7, "momentum": 0.9, "weight_decay": 0.1}, {"nesterov": True}),
    ],
)
def test_updates_equal_those_of_pytorch(name, torch_name, arguments, torch_only):
    torch, rng = pytest.importorskip("torch"), np.random.default_rng(0)
    start = rng.standard_normal(8)
    weight, kv = torch.tensor(start), kvstore.create("local")
    optimizer = getattr(torch.optim, torch_name)([weight], **arguments, **torch_only)
    kv.init("w", start)
    kv.set_optimizer(name, **arguments)
    for gradient in rng.uniform(1, 2, (10, 8)):
        weight.grad = torch.tensor(gradient)
        optimizer.step()
        kv.push("w", gradient)
    np.testing.assert_allclose(kv.pull("w"), weight.numpy(), atol=1e-6)


@pytest.mark.parametrize(
    ("name", "arguments", "text"),
    [
        ("adagrad", {"weight_decay": 0.1}, "wd instead, which is decoupled"),
        ("rmsprop", {"eps": 1e-8}, "epsilon instead"),
        ("signum", {"weight_decay": 0.1}, "wd .* or wd_lh"),
        ("sgd", {"nesterov": True}, "'nag'"),
        ("sgd", {"lr": 0.1, "learning_rate": 0.2}, "'lr' and 'learning_rate' set the same"),
        ("adam", {"betas": (0.9, 0.99), "beta1": 0.8}, "'betas' and 'beta1' set the same"),
        ("adam", {"eps": 1e-6, "epsilon": 1e-6}, "'eps' and 'epsilon' set the same"),
        ("adam", {"betas": 0.9}, "two numbers"),
    ],
)
def test_arguments_that_would_train_differently_are_refused(name, arguments, text):
    with pytest.raises(ParameterError, match=text):
        make_spec(name, **arguments)


def test_the_names_override_a_spec_and_may_be_text():
    spec = make_spec(make_spec(" Adam ", learning_rate=0.5), lr=".1", betas="(0.8, 0.9)")
    assert spec == make_spec("adam", learning_rate=0.1, beta1=0.8, beta2=0.9)


@pytest.mark.slow
def test_the_bindings_take_the_names_and_compression_as_text():
    torch = pytest.importorskip("torch")
    from kvstore.bindings.torch import Trainer, codec_hook

    net = torch.nn.Linear(2, 1, bias=False)
    start = net.weight.detach().clone()
    trainer = Trainer(net, "SGD", {"lr": 0.1}, "device", "2Bit, threshold=.5")
    trainer.set_learning_rate(2.0)
    net(torch.ones(2)).backward()
    trainer.step()
    torch.testing.assert_close(net.weight.detach(), start - 2.0 * 0.5)
    assert codec_hook("Top-K").state_dict() == codec_hook({"type": "topk"}).state_dict()
