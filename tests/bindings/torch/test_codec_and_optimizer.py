"""The bindings refuse a codec whose defaults ruin training with the script's optimizer."""

import pytest

torch = pytest.importorskip("torch")

from kvstore.bindings.torch import DistributedOptimizer, Trainer  # noqa: E402
from kvstore.errors import ConfigError  # noqa: E402

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("binding", [DistributedOptimizer, Trainer])
def test_dgc_is_refused_with_momentum_at_the_start_and_later(binding):
    def create(codec, momentum):
        model = torch.nn.Linear(8, 8)
        optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum)
        arguments = (model, optimizer) if binding is Trainer else (optimizer, model)
        return binding(*arguments, kvstore="device", compression_params=codec)

    create("dgc", 0)
    with pytest.raises(ConfigError, match="ruins training"):
        create("dgc", 0.9)
    with pytest.raises(ConfigError, match="ruins training"):
        create("auto", 0.9).set_gradient_compression("dgc")
