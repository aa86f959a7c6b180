"""A worker that joins late in the training, or after the others have finished."""

import pytest

from tests.bindings.torch.local_steps.worker.test_finish import Run, assert_all_equal
from tests.kvstore.local_steps.resume.test_catch_up import replace, together

pytestmark = pytest.mark.slow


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


def with_a_replacement(make_job, make_run):
    """Return the runs of an original worker and a replacement, which have both completed the round at step 16."""
    job = make_job(2, 1, min_workers=1)
    original, _ = job.parallel(lambda store: make_run(store).train(12))
    joiner = make_run(replace(job, 1))
    joiner.local.step()  # enters the rounds
    return together(lambda: original.train(16), lambda: joiner.train(16))


def test_a_teacher_that_begins_to_move_on_a_replacement_is_no_edit(make_job):
    runs = with_a_replacement(make_job, Run)
    assert_all_equal(together(*(lambda run=run: run.train(26).finish() for run in runs)))


def test_a_replacement_gets_the_frozen_parameters_that_the_others_have_edited(make_job):
    def edit_and_train(run):
        run.net.teacher.bias.data.fill_(5 + run.rank)
        return run.train(20).net.teacher.bias.tolist()

    runs = with_a_replacement(make_job, Run)
    assert together(*(lambda run=run: edit_and_train(run) for run in runs)) == [[5, 5, 5]] * 2
