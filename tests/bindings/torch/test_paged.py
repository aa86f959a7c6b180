"""Paged optimizers keep their paged memory. That needs a GPU, so `Paged` stands in for those of bitsandbytes."""

import copy

import pytest

import kvstore

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import LocalSteps  # noqa: E402
from kvstore.bindings.torch.checkpoint.serialize import deserialize_into, serialize  # noqa: E402
from kvstore.bindings.torch.weight_copies.search import CopySearch  # noqa: E402

pytestmark = pytest.mark.slow

NESTED = "__bnb_optimizer_quant_state__"


class Paged(torch.optim.Optimizer):
    """`pages` are never freed. `uploaded` counts the elements that a load has moved to the device."""

    is_paged = True

    def __init__(self, net):
        super().__init__(net.parameters(), {"lr": 0.01})
        self.pages, self.uploaded = [], 0

    def get_state_buffer(self, p, dtype=torch.float32):
        buffer = torch.zeros(p.shape, dtype=dtype)
        if p.numel() >= 1e5:
            buffer.is_paged = True
            self.pages.append(buffer)
        return buffer

    @torch.no_grad()
    def step(self, gradient=1.0):
        for parameter in self.param_groups[0]["params"]:
            state = self.state[parameter]
            if not state:
                state.update(step=0, qmap1=torch.ones(4), absmax1=torch.zeros(4))
                state.update(state1=self.get_state_buffer(parameter), state2=self.get_state_buffer(parameter))
            for factor, name in enumerate(["state1", "state2", "absmax1"], 1):
                state[name].add_(factor * gradient)
            state["step"] += 1
            parameter.sub_(0.01 * state["state1"] / state["step"])

    def state_dict(self):
        saved = super().state_dict()
        for index, state in saved["state"].items():
            tensors = dict(state)
            saved["state"][index] = {"step": tensors.pop("step"), NESTED: tensors}
        return saved

    def load_state_dict(self, saved):
        for index, state in copy.deepcopy(saved["state"]).items():
            state.update(state.pop(NESTED, {}))
            self.uploaded += sum(value.numel() for value in state.values() if torch.is_tensor(value))
            self.state[self.param_groups[0]["params"][index]] = state


def model():
    return torch.nn.Linear(1000, 100)


def stepped(steps):
    optimizer = Paged(model())
    for _ in range(steps):
        optimizer.step()
    return optimizer


def assert_paged_with_state_of(optimizer, other):
    states = optimizer.state_dict()["state"]
    torch.testing.assert_close(states, other.state_dict()["state"], rtol=0, atol=0)
    assert list(map(id, optimizer.pages)) == [id(states[0][NESTED][name]) for name in ("state1", "state2")]


class Wrapper(torch.optim.Optimizer):
    """As accelerate's, it forwards only an optimizer's usual members."""

    def __init__(self, optimizer):
        self.optimizer, self.param_groups = optimizer, optimizer.param_groups
        self.state_dict, self.load_state_dict = optimizer.state_dict, optimizer.load_state_dict


@pytest.mark.parametrize("wrap", [lambda optimizer: optimizer, Wrapper])
@pytest.mark.parametrize("steps", [0, 1])
def test_state_is_loaded_into_paged_memory(steps, wrap):
    saved, optimizer = stepped(3), stepped(steps)
    deserialize_into(wrap(optimizer), serialize(wrap(saved)), "the state")
    assert_paged_with_state_of(optimizer, saved)
    assert optimizer.uploaded < 1000


def test_a_faulty_worker_restarts_in_the_same_memory(make_job):
    def train(store):
        optimizer = Paged(net := model())
        local = LocalSteps(net, 2, store, None, optimizer=optimizer)
        for step in range(4):
            optimizer.step(float("nan") if (store.rank, step) == (0, 1) else 1.0)
            local.step()
        return optimizer

    faulty, _, _ = make_job(3).parallel(train)
    assert_paged_with_state_of(faulty, stepped(2))


def test_moments_are_compared_with_the_weights_only_in_the_first_rounds(monkeypatch):
    optimizer, compared = Paged(net := model().bfloat16()), []
    local = LocalSteps(net, 2, kvstore.create("device"), None, optimizer=optimizer)
    monkeypatch.setattr(CopySearch, "matches", lambda _, pairs: [compared.append(local.steps) for _ in pairs])
    for _ in range(12):
        optimizer.step()
        local.step()
    assert compared and max(compared) <= 6
