"""A worker that joins after the others have finished."""

import pytest

from tests.bindings.torch.local_steps.test_finish import Run
from tests.kvstore.local_steps.test_catch_up import replace


@pytest.mark.parametrize("total", [12, 14])
def test_it_gets_their_model_even_if_it_steps_before_it_checks_the_target(make_job, caplog, total):
    job = make_job(2, 1, min_workers=1)
    other, _ = job.parallel(lambda store: Run(store).train(4))
    store = replace(job, 1)
    _, final = other.train(total).finish()
    job.stores[0].close()
    joiner = Run(store)
    joiner.local.step()
    assert joiner.local.steps == total
    assert joiner.finish()[1] == final
    assert "differs" not in caplog.text
