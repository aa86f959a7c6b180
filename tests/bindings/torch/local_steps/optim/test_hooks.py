"""The actions around an optimizer's step run in their written order, whenever they were added."""

import gc
import weakref
from itertools import permutations

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch.local_steps.optim.hooks import Action, OptimizerHooks  # noqa: E402

pytestmark = pytest.mark.slow


class Noting:
    """Stands for any observer, or for the scaler."""

    def __init__(self, name, calls):
        self.before_step = lambda optimizer: calls.append(f"{name} before")
        self.after_step = self.after_update = lambda *_: calls.append(f"{name} after")

    def before_update(self, optimizer, arguments):
        self.before_step(optimizer)
        return arguments


def new_optimizer():
    return torch.optim.SGD([torch.zeros(1)])


def test_the_order_is_the_same_for_each_order_of_adding():
    for actions in permutations(Action):
        calls, hooks, optimizer = [], OptimizerHooks(), new_optimizer()
        observers = {action: Noting(action.name, calls) for action in actions}

        optimizer.register_step_post_hook(lambda *_, calls=calls: calls.append("earlier post-hook"))
        for action, observer in observers.items():
            hooks.observe(action, observer, optimizer)
        hooks.scale(optimizer, Noting("scaling", calls))
        optimizer.register_step_pre_hook(lambda *_, calls=calls: calls.append("later pre-hook"))
        hooks.keep_innermost()

        optimizer.step()
        assert calls == [
            *("EDITS before", "STEP_COUNT before", "SCHEDULES before", "later pre-hook", "LATE_CHANGES before"),
            *("scaling before", "scaling after", "earlier post-hook", "EDITS after", "GRADIENTS after"),
        ]


def test_an_action_ends_when_it_is_stopped_and_all_end_with_close():
    calls, hooks, optimizer = [], OptimizerHooks(), new_optimizer()
    observers = {action: Noting(action.name, calls) for action in (Action.SCHEDULES, Action.LATE_CHANGES)}
    for action, observer in observers.items():
        hooks.observe(action, observer, optimizer)

    hooks.stop(Action.LATE_CHANGES)
    optimizer.step()
    hooks.close()
    optimizer.step()
    assert calls == ["SCHEDULES before"]


def test_neither_an_observer_nor_an_optimizer_is_kept_alive():
    calls, hooks, optimizer = [], OptimizerHooks(), new_optimizer()
    hooks.observe(Action.EDITS, Noting("freed", calls), optimizer)
    optimizer.step()

    reference = weakref.ref(optimizer)
    del optimizer
    gc.collect()
    assert calls == [] and reference() is None
