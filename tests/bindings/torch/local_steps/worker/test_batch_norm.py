"""`finish` pools BatchNorm's running statistics over the workers."""

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import LocalSteps  # noqa: E402

pytestmark = pytest.mark.slow


class Run:
    """Rank r's batches have the mean 10 r and the variance 2."""

    def __init__(self, store, **settings):
        self.rank = store.rank
        self.norm = torch.nn.BatchNorm1d(1, momentum=None)
        self.optimizer = torch.optim.SGD(self.norm.parameters(), 0.01)
        self.local = LocalSteps(self.norm, 2, store, optimizer=self.optimizer, **settings)

    def train(self, steps):
        for _ in range(steps):
            self.norm(torch.tensor([[-1.0], [1.0]]) + 10 * self.rank).sum().backward()
            self.optimizer.step()
            self.local.step()
        return self

    def finish(self):
        self.local.finish()
        return self.statistics()

    def statistics(self):
        return self.norm.running_mean.item(), self.norm.running_var.item()


@pytest.mark.parametrize("job", [{}, {"min_workers": 1}], ids=["fixed", "elastic"])
def test_the_variance_includes_the_spread_of_the_means(make_job, job):
    def work(store):
        run = Run(store).train(4)
        return store.participation.lacks_finish, run.finish(), run.finish()

    assert make_job(2, **job).parallel(work) == [(True, (5, 27), (5, 27))] * 2


def test_a_worker_counts_by_its_batches(make_job):
    results = make_job(2, heartbeat=0.05).parallel(lambda store: Run(store).train((6, 2)[store.rank]).finish())
    assert results == [(2.5, 20.75)] * 2


def test_statistics_that_are_not_finite_are_left_out(make_job):
    def work(store):
        run = Run(store).train(3)
        if store.rank == 0:
            run.norm.running_var.fill_(torch.nan)
        return run.finish()

    assert make_job(3).parallel(work) == [(15, 27)] * 3


def test_a_model_that_rank_0_has_loaded_keeps_its_statistics(make_job):
    def work(store):
        run = Run(store).train(4)
        if store.rank == 0:
            run.norm.load_state_dict({name: value * 0 + 7 for name, value in run.norm.state_dict().items()})
        return run.finish()

    assert make_job(2).parallel(work) == [(7, 7)] * 2


def test_a_restart_takes_the_statistics_of_rank_0(make_job):
    def work(store):
        run = Run(store).train(3)
        run.local.restart()
        return run.statistics()

    assert make_job(2).parallel(work) == [(0, 2)] * 2


def test_excluded_statistics_stay_on_their_rank(make_job):
    results = make_job(2).parallel(lambda store: Run(store, exclude="running_*").train(3).finish())
    assert results == [(0, 2), (10, 2)]
