"""`LocalSteps.register_average`, in jobs of threads."""

import copy
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.errors import CheckpointError, ParameterError
from tests.kvstore.local_steps.resume.test_catch_up import replace

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import LocalSteps  # noqa: E402

pytestmark = pytest.mark.slow


class Shadow:
    """It adopts the tensors that it loads, whatever their device and dtype."""

    def __init__(self, net, dtype=torch.float32):
        self.tensors, self.updates = [one.detach().to(dtype, copy=True) for one in net.parameters()], 0

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(copy.deepcopy(state))


KINDS = {
    "object": (Shadow, lambda average: average.tensors),
    "module": (copy.deepcopy, lambda average: list(average.parameters())),
    "list": (lambda net: Shadow(net).tensors, list),
    "dict": (lambda net: copy.deepcopy(net.state_dict()), lambda average: list(average.values())),
}


class Loop:
    def __init__(self, store, kind="object", make=None):
        self.net, self.rank = torch.nn.Linear(2, 1), store.rank
        self.optimizer = torch.optim.SGD(self.net.parameters(), 1.0)
        self.local = LocalSteps(self.net, 4, store, None, optimizer=self.optimizer)
        self.average, self.tensors_of = (make or KINDS[kind][0])(self.net), KINDS[kind][1]
        self.local.register_average(self.average)

    def values(self):
        return [tensor.tolist() for tensor in self.tensors_of(self.average)]

    def train(self, until):
        while self.local.steps < until:
            self.net.bias.grad = torch.full((1,), 1.0 + self.rank)
            self.optimizer.step()
            for mean, weight in zip(self.tensors_of(self.average), self.net.parameters(), strict=True):
                mean.detach().lerp_(weight.detach(), 0.1)
            if isinstance(self.average, Shadow):
                self.average.updates += 1
            self.local.step()
        return self

    def finish(self):
        self.before = self.values()
        self.local.finish()
        return self


@pytest.mark.parametrize("kind", KINDS)
def test_all_workers_end_with_the_average_of_the_first(make_job, kind):
    first, other = make_job(2).parallel(lambda store: Loop(store, kind).train(10).finish())
    assert other.before != first.before == first.values() == other.values()


def test_a_joiner_takes_the_average_and_the_count_of_a_worker_that_has_seen_the_whole_run(make_job):
    job = make_job(2, min_workers=2)
    _, older = job.parallel(lambda store: Loop(store).train(9))
    joiner = Loop(replace(job, 0))
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda loop: loop.train(16).finish(), [joiner, older]))
    assert joiner.before != older.before == older.values() == joiner.values()
    assert joiner.average.updates == older.average.updates == 16


@pytest.mark.parametrize("kind", KINDS)
def test_checkpoints_include_the_average(make_job, tmp_path, kind):
    saved, resumed = Loop(make_job().stores[0], kind).train(6), Loop(make_job().stores[0], kind)
    saved.local.save_checkpoint(tmp_path)
    resumed.local.load_checkpoint(tmp_path)
    assert resumed.values() == saved.values()


def test_a_loaded_average_keeps_its_dtype_and_must_have_the_same_shapes(make_job, tmp_path):
    Loop(make_job().stores[0]).train(6).local.save_checkpoint(tmp_path)
    wider = Loop(make_job().stores[0], make=lambda net: Shadow(net, torch.float64))
    wider.local.load_checkpoint(tmp_path)
    assert (wider.average.updates, wider.average.tensors[0].dtype) == (6, torch.float64)
    other = Loop(make_job().stores[0], make=lambda _: Shadow(torch.nn.Linear(2, 3)))
    with pytest.raises(CheckpointError, match="the tensors of the saved average differ in names or shapes"):
        other.local.load_checkpoint(tmp_path)


@pytest.mark.parametrize("make", [lambda net: net.parameters(), lambda _: [], lambda _: None])
def test_an_average_without_tensors_is_refused(make_job, make):
    with pytest.raises(ParameterError, match=r"average: got \w+, expected an object with state_dict"):
        Loop(make_job().stores[0], make=make)
