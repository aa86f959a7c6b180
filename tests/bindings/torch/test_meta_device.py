"""A binding that is created before `to_empty` is refused with the remedy, and can be created afterwards."""

import pytest

from kvstore.errors import ConfigError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import DistributedOptimizer, LocalSteps, Trainer, broadcast_parameters  # noqa: E402

pytestmark = pytest.mark.slow

BINDINGS = {
    "LocalSteps": lambda net, store: LocalSteps(net, kvstore=store, optimizer=()),
    "DistributedOptimizer": lambda net, store: DistributedOptimizer(torch.optim.SGD(net.parameters()), net, store),
    "Trainer": lambda net, store: Trainer(net, "sgd", kvstore=store),
    "broadcast_parameters": lambda net, store: broadcast_parameters(net.state_dict(), kvstore=store),
}


@pytest.mark.parametrize("binding", BINDINGS)
def test_the_remedy_works_on_the_same_store(make_job, binding):
    def script(store):
        net = torch.nn.Linear(2, 1, device="meta")
        with pytest.raises(ConfigError, match=r"'weight' is on the meta device.*to_empty"):
            BINDINGS[binding](net, store)
        for parameter in net.to_empty(device="cpu").parameters():
            torch.nn.init.constant_(parameter, 5 + store.rank)
        BINDINGS[binding](net, store)
        return net.weight.tolist()

    assert make_job(2).parallel(script) == [[[5, 5]]] * 2
