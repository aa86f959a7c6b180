"""The Trainer's progress bar follows the job."""

from types import SimpleNamespace

import pytest

transformers = pytest.importorskip("transformers", reason="pip install '.[huggingface]' in a clone")

from kvstore.bindings.huggingface.internals import set_progress_bar_total  # noqa: E402

pytestmark = pytest.mark.slow


def test_it_reaches_the_end_on_a_machine_that_skips_the_last_steps():
    progress, state = transformers.ProgressCallback(), transformers.TrainerState(max_steps=100)
    handler = SimpleNamespace(callbacks=[progress])
    progress.on_train_begin(None, state, None)
    state.global_step = 76
    set_progress_bar_total(SimpleNamespace(args=None, state=state, control=None, callback_handler=handler), 76)
    assert (progress.training_bar.n, progress.training_bar.total) == (76, 76)
    progress.on_train_end(None, state, None)
