"""A step returns what has happened in it."""

import math

import pytest

from kvstore.local_steps.step_result import StepResult

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import LocalSteps  # noqa: E402
from kvstore.bindings.torch.local_steps.binding import handle_of  # noqa: E402

pytestmark = pytest.mark.slow

COUNTED = StepResult()
WRITTEN = StepResult(has_written=True)


def results_of(store, steps, delay=0, is_faulty=False):
    net = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    local = LocalSteps(net, 3, store, None, delay=delay, optimizer=optimizer)
    results = []
    for step in range(steps):
        optimizer.zero_grad()
        net(torch.tensor([math.nan if is_faulty and step == 0 else 1.0, store.rank + 1.0])).backward()
        optimizer.step()
        results.append(handle_of(local).step())
    local.finish()
    return results


@pytest.mark.parametrize(("delay", "writing_steps"), [(0, {3, 6}), (1, {4, 7})])
def test_only_the_step_that_ends_a_round_writes(make_job, delay, writing_steps):
    expected = [WRITTEN if step in writing_steps else COUNTED for step in range(1, 8)]
    assert make_job(2).parallel(lambda store: results_of(store, 7, delay)) == [expected, expected]


def test_a_faulty_worker_learns_it_in_that_round_only(make_job):
    by_rank = make_job(3).parallel(lambda store: results_of(store, 6, is_faulty=store.rank == 1))
    left_out = StepResult(has_written=True, was_left_out=True)
    assert [(results[2], results[5]) for results in by_rank] == [(one, WRITTEN) for one in (WRITTEN, left_out, WRITTEN)]
