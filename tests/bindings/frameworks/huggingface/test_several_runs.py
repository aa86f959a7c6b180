"""A sweep of two Trainers in a job that resumes. The same script without gradkv gives the expected steps."""

from importlib.util import find_spec

import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import ConfigError, MismatchError
from tests.bindings.frameworks.huggingface.test_callback import torch, trainer_of
from tests.kvstore.conftest import wait_for_snapshot

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not find_spec("transformers"), reason="pip install '.[huggingface]' in a clone"),
]


@pytest.fixture(params=[True, False], ids=["shared data", "own data"])
def sweep(request, make_job, tmp_path):
    """Runs the script as a job that resumes if it can. Returns each run's logged learning rates and final weights."""
    from transformers import Trainer

    from kvstore.bindings.huggingface import LocalStepsCallback

    saved = tmp_path / "saved"
    saved.mkdir()

    def run(*rates, max_steps=9, in_job=True):
        if in_job:
            resume = resume_text(latest_whole(saved)) if any(saved.iterdir()) else ""
            (store,) = make_job(checkpoint_dir=str(saved), checkpoint_every=1, resume=resume).stores
            callback = LocalStepsCallback(2, kvstore=store, compression_params=None, share_data=request.param)
        results = []
        for rate in rates:
            torch.manual_seed(0)
            trainer = trainer_of(
                Trainer, tmp_path / str(rate), max_steps=max_steps, learning_rate=rate, logging_steps=1
            )
            if in_job:
                callback.attach(trainer)
                trainer.model.register_forward_pre_hook(lambda *_: wait_for_snapshot(store))
            trainer.train()
            logged = [row["learning_rate"] for row in trainer.state.log_history if "learning_rate" in row]
            results.append((logged, trainer.model.state_dict()))
        if in_job:
            wait_for_snapshot(store)
        return results

    return run


@pytest.mark.costly
def test_the_run_after_the_resumed_one_is_whole(sweep):
    sweep(0.01)
    torch.testing.assert_close(sweep(0.01, 0.1), sweep(0.01, 0.1, in_job=False))


@pytest.mark.costly
def test_a_later_checkpoint_goes_only_to_its_own_trainer(sweep):
    sweep(0.01, 0.1)
    with pytest.raises(MismatchError, match=r"later training run of the script \(run 2, '.*/0\.1'\)"):
        sweep(0.01, 0.1)
    torch.testing.assert_close(sweep(0.1), sweep(0.1, in_job=False))


@pytest.mark.costly
def test_a_finished_run_with_fewer_steps_is_refused(sweep):
    sweep(0.01)
    with pytest.raises(ConfigError, match="choose an empty --checkpoint-dir"):
        sweep(0.01, max_steps=4)
