"""Parameters that an optimizer trains outside of the model are merged like the model's, unless they are excluded."""

import pytest

from kvstore.checkpoint.periodic import latest_whole, named, resume_text
from tests.kvstore.conftest import wait_for_snapshot

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import LocalSteps  # noqa: E402

pytestmark = pytest.mark.slow


class Run:
    """Each step adds 1 to rank 0's parameters, and 3 to rank 1's. The loss's begin at 10 times the rank."""

    def __init__(self, store, way="same optimizer", exclude=lambda loss: None):
        self.store = store
        self.net, self.loss = (torch.nn.Linear(1, 1, bias=False) for _ in range(2))
        self.net.weight.data.zero_()
        self.loss.weight.data.fill_(10 * store.rank)
        self.optimizers = [torch.optim.SGD(self.net.parameters(), 1)]
        if way == "same optimizer":
            self.optimizers[0].add_param_group({"params": self.loss.parameters()})
        else:
            self.optimizers.append(torch.optim.SGD(self.loss.parameters(), 1))

        given = self.optimizers[:1] if way in ("added later", "not given") else self.optimizers
        settings = {"compression_params": None, "outer_momentum": 0, "exclude": exclude(self.loss)}
        self.local = LocalSteps(self.net, 2, store, optimizer=given, **settings)
        if way == "added later":
            self.local.add_optimizer(*self.optimizers)

    def train(self, until):
        while self.local.steps < until:
            for module in self.net, self.loss:
                module.weight.grad = torch.full((1, 1), -1.0 - 2 * self.store.rank)
            for optimizer in self.optimizers:
                optimizer.step()
            self.local.step()
            wait_for_snapshot(self.store)
        return self

    def finish(self):
        self.local.finish()
        return self.net.weight.item(), self.loss.weight.item()


@pytest.mark.parametrize(("way", "expected"), [("same optimizer", 10), ("own optimizer", 10), ("added later", 9)])
def test_they_are_merged(make_job, way, expected):
    """Like any new parameter, one that is added later gets rank 0's value in the next `step`."""
    assert make_job(2).parallel(lambda store: Run(store, way).train(5).finish()) == [(10, expected)] * 2


@pytest.mark.parametrize("exclude", [lambda loss: loss, lambda loss: loss.weight, lambda _: "outside_model"])
def test_excluded_ones_stay_on_their_rank(make_job, exclude):
    assert make_job(2).parallel(lambda store: Run(store, exclude=exclude).train(5).finish()) == [(10, 5), (10, 25)]


def test_a_resumed_job_continues_them(make_job, tmp_path):
    make_job(2, checkpoint_dir=str(tmp_path), checkpoint_every=1).parallel(lambda store: Run(store).train(5))
    job = make_job(2, resume=resume_text(latest_whole(tmp_path)))
    assert job.parallel(lambda store: (run := Run(store)).local.steps and run.train(7).finish()) == [(14, 14)] * 2


@pytest.mark.parametrize("is_periodic", [True, False])
def test_a_checkpoint_that_lacks_them_resumes_with_the_values_of_rank_0(make_job, tmp_path, is_periodic):
    def save(store):
        run = Run(store, "not given").train(4)
        return run.train(5) if is_periodic else run.local.save_checkpoint(tmp_path)

    def resume(store):
        run = Run(store, "own optimizer")
        if not is_periodic:
            run.local.load_checkpoint(tmp_path)
        return run.local.steps, run.train(7).finish()

    make_job(2, **{"checkpoint_dir": str(tmp_path), "checkpoint_every": 2} if is_periodic else {}).parallel(save)
    job = make_job(2, **{"resume": named(resume_text(latest_whole(tmp_path)))} if is_periodic else {})
    assert job.parallel(resume) == [(4, (14, 6))] * 2


def test_a_parameter_that_the_model_has_replaced_is_left_out(make_job):
    def work(store):
        run = Run(store).train(2)
        old_weight = run.net.weight
        run.net.weight = torch.nn.Parameter(torch.zeros(1, 1))
        old_weight.data.fill_(store.rank)
        old_weight.grad = None
        run.train(5).finish()
        return old_weight.item()

    assert make_job(2).parallel(work) == [0, 1]
