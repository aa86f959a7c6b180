"""The hooks that apply `auto_scale` to one optimizer."""

from functools import partial

import pytest

from kvstore.local_steps.auto_scale.rule import Scaling

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch.local_steps.optim.hooks import OptimizerHooks  # noqa: E402
from kvstore.bindings.torch.local_steps.optim.inner_scaling import InnerScaling, is_adam  # noqa: E402

pytestmark = pytest.mark.slow


def bitsandbytes(name, *args, **kwargs):
    return getattr(pytest.importorskip("bitsandbytes").optim, name)(*args, **kwargs)


class Subclass(torch.optim.AdamW):
    def step(self, closure=None):
        return super().step(closure)


OPTIMIZERS = {
    "Adam": torch.optim.Adam,
    "AdamW": torch.optim.AdamW,
    "fused": partial(torch.optim.AdamW, fused=True),
    "tensor rate": lambda parameters, lr, **more: torch.optim.AdamW(parameters, torch.tensor(lr), **more),
    "subclass": Subclass,
    "8-bit": partial(bitsandbytes, "AdamW8bit"),
}
each_optimizer = pytest.mark.parametrize("make", OPTIMIZERS.values(), ids=OPTIMIZERS)


def factors_for(machines):
    return Scaling(machines, lr_factor=machines**0.25, beta1_power=machines)


class Scaled:
    """With 16 machines the learning rate doubles."""

    def __init__(self, make=torch.optim.AdamW, weight_decay=0.0):
        self.weight = torch.nn.Parameter(torch.ones(4096))
        self.weight.grad = torch.ones(4096)
        self.optimizer = make([self.weight], lr=0.125, weight_decay=weight_decay)
        self.machines = machines = [16]
        self.scaling = InnerScaling(lambda: factors_for(machines[0]), OptimizerHooks())
        self.scaling.add([self.optimizer])

    def step(self, *args, **kwargs):
        before = self.weight[0].item()
        self.optimizer.step(*args, **kwargs)
        return before - self.weight[0].item()


def values(groups):
    return groups[0]["lr"], groups[0]["betas"]


OWN = 0.125, (0.9, 0.999)


@each_optimizer
def test_it_steps_as_an_optimizer_with_the_scaled_values(make):
    scaled, weight = Scaled(make, weight_decay=0.1), torch.nn.Parameter(torch.ones(4096))
    expected = make([weight], lr=0.25, betas=(0.9**16, 0.999), weight_decay=0.1)
    for _ in range(5):
        weight.grad = torch.randn(4096)
        scaled.weight.grad = weight.grad.clone()
        expected.step()
        scaled.step()
        assert values(scaled.optimizer.param_groups) == OWN
    assert torch.equal(scaled.weight, weight)


@each_optimizer
def test_the_bias_correction_holds_when_beta1_changes(make):
    """With a constant gradient, each step of Adam is as long as the learning rate."""
    torch.optim.AdamW([torch.zeros(1)])  # from now on, the step of `Subclass` runs the hooks twice
    scaled = Scaled(make)
    for machines in (16, 16, 1, 1, 1, 2, 2, 16, 1, 1):
        scaled.machines[0] = machines
        assert scaled.step() == pytest.approx(0.125 * machines**0.25, rel=1e-3)


def test_a_closure_and_a_state_dict_within_the_step_see_the_scripts_values():
    scaled, seen = Scaled(), []
    optimizer = scaled.optimizer
    optimizer.register_step_pre_hook(lambda *_: seen.append(values(optimizer.state_dict()["param_groups"])))

    def closure():
        seen.append(values(optimizer.param_groups))

    assert [scaled.step(), scaled.step(closure), scaled.step(closure=closure)] == pytest.approx([0.25] * 3)
    assert seen == [OWN] * 5


def test_a_failed_step_does_not_compound():
    scaled = Scaled()
    scaled.weight.grad = torch.ones(4096).to_sparse()
    with pytest.raises(RuntimeError, match="sparse"):
        scaled.step()
    assert values(scaled.optimizer.state_dict()["param_groups"]) == OWN
    scaled.weight.grad = torch.ones(4096)
    assert scaled.step() == pytest.approx(0.25)
    assert values(scaled.optimizer.param_groups) == OWN


def test_it_ends_with_its_owner():
    closed, dropped = Scaled(), Scaled()
    closed.scaling.close()
    del dropped.scaling
    assert [closed.step(), dropped.step()] == pytest.approx([0.125] * 2)


def test_only_the_newest_owner_scales():
    scaled = Scaled()
    newer = InnerScaling(lambda: factors_for(81), OptimizerHooks())
    newer.add([scaled.optimizer])
    assert scaled.step() == pytest.approx(0.375)
    assert values(scaled.optimizer.param_groups) == OWN


def test_one_other_optimizer_turns_it_off_for_all():
    scaled, other = Scaled(), torch.optim.SGD([torch.zeros(1)])
    scaled.scaling.add([other])
    assert scaled.step() == pytest.approx(0.125)


def test_other_rules_with_betas_are_not_taken_for_adam():
    assert not any(is_adam(bitsandbytes(name, [torch.zeros(1)])) for name in ("Lion8bit", "LAMB", "AdEMAMix"))
