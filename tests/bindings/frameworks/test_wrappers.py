"""The bindings find the optimizers that update the weights within a framework's optimizer."""

from types import SimpleNamespace

import pytest

from kvstore.errors import NotSupportedError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.frameworks.wrappers import inner_optimizers  # noqa: E402

pytestmark = pytest.mark.slow


class Combined(torch.optim.Optimizer):
    """A script's own optimizer, which does not call the constructor that would let it run hooks."""

    def __init__(self, **attributes):
        vars(self).update(attributes, param_groups=[])


def test_the_parts_of_a_combined_optimizer_are_found_once_each():
    plain, *parts = (torch.optim.SGD([torch.zeros(1)]) for _ in range(4))
    nested = Combined(by_name={"last": parts[2]})
    nested.whole = combined = Combined(first=parts[0], all=[parts[0], parts[1], nested], rate=0.1)
    assert inner_optimizers([plain, SimpleNamespace(optimizer=combined)]) == [plain, *parts]


def test_an_optimizer_whose_steps_cannot_be_observed_is_refused():
    with pytest.raises(NotSupportedError, match="cannot observe the steps of Combined: derive it from"):
        inner_optimizers([SimpleNamespace(optimizer=Combined(rate=0.1))])
