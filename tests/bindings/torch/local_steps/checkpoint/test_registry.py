"""A state that a component adds to the registry is in every kind of checkpoint."""

import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from tests.kvstore.conftest import NO_WAITS, wait_for_snapshot

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import LocalSteps  # noqa: E402

pytestmark = pytest.mark.slow


class Component:
    """Trains with local steps, and has a count that grows by its rank plus one in each step."""

    def __init__(self, store, is_saved=True):
        self.count = -1
        self.store = store
        self.local = LocalSteps(torch.nn.Linear(1, 1), 2, store, None, optimizer=())
        self.was_loaded = is_saved and self.local._steps.states.add("count", self)

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"]

    def train(self, steps):
        for _ in range(steps):
            self.count = (self.local.steps + 1) * (self.store.rank + 1)
            self.local.step()
            wait_for_snapshot(self.store)
        return self


WRITERS = {
    "the store's save": (lambda local, path: local.kvstore.save(path), lambda local, path: local.kvstore.load(path)),
    "save_checkpoint": (LocalSteps.save_checkpoint, LocalSteps.load_checkpoint),
}


@pytest.mark.parametrize(("is_saved", "counts"), [(True, [5, 10]), (False, [-1, -1])])
@pytest.mark.parametrize("writer", WRITERS)
def test_a_scripts_checkpoint_has_each_workers_state_and_may_lack_it(make_job, tmp_path, writer, is_saved, counts):
    save, load = WRITERS[writer]

    def first(store):
        component = Component(store, is_saved).train(5)
        save(component.local, tmp_path / "saved")

    def second(store):
        component = Component(store)
        load(component.local, tmp_path / "saved")
        return component.local.steps, component.count

    make_job(2).parallel(first)
    assert make_job(2).parallel(second) == [(5, count) for count in counts]


@pytest.mark.parametrize(("is_saved", "counts"), [(True, [4, 8]), (False, [-1, -1])])
def test_a_periodic_checkpoint_has_each_workers_state_and_may_lack_it(make_job, tmp_path, is_saved, counts):
    settings = {"checkpoint_dir": str(tmp_path), "checkpoint_every": 2, "timings": NO_WAITS}
    make_job(2, 1, **settings).parallel(lambda store: Component(store, is_saved).train(6))

    resumed = make_job(2, 1, resume=resume_text(latest_whole(tmp_path)), **settings).parallel(Component)
    assert [(one.local.steps, one.was_loaded, one.count) for one in resumed] == [(4, is_saved, n) for n in counts]
