"""The events that a Trainer's callbacks get on a machine that skips steps, in a job of threads."""

import pytest

transformers = pytest.importorskip("transformers", reason="pip install '.[huggingface]' in a clone")

from kvstore.bindings.huggingface import LocalStepsCallback  # noqa: E402
from tests.bindings.frameworks.huggingface.test_accumulation import threads_always_step, train_together  # noqa: E402, F401
from tests.bindings.frameworks.huggingface.test_job_progress import trainer_of  # noqa: E402

pytestmark = pytest.mark.slow


class Outer(transformers.TrainerCallback):
    def __init__(self):
        self.events = []

    def on_step_begin(self, args, state, control, **others):
        self.events.append("begin")

    def on_step_end(self, args, state, control, **others):
        self.events.append("end")


def handling(event):
    def method(self, args, state, control, model, **others):
        assert model.weight.grad is not None
        self.events.append("inner")

    return type("Paired", (Outer,), {event: method})()


@pytest.mark.parametrize("slowness", [3, 100], ids=["straggler", "standby"])
@pytest.mark.costly
def test_a_callback_gets_all_its_events_of_a_step_or_none(make_job, tmp_path, caplog, slowness):
    trainers, options = [], {"gradient_accumulation_steps": 2, "save_strategy": "no", "disable_tqdm": True}
    for store in make_job(2, timings={"step": [1, slowness], "exchange": 1}).stores:
        paired, outer = [*map(handling, ("on_pre_optimizer_step", "on_substep_end", "on_optimizer_step"))], Outer()
        trainers.append(trainer := trainer_of(tmp_path / str(store.rank), None, *paired[:2], outer, **options))
        trainer.args.num_train_epochs = 4
        LocalStepsCallback("auto", kvstore=store, share_data=True, divide_accumulation=False).attach(trainer)
        trainer.add_callback(paired[2])  # it follows gradkv's callback
    assert train_together(trainers) == [None] * 2

    trained = paired[0].events.count("inner")
    assert 0 < trained < trainer.state.global_step
    assert [callback.events for callback in paired] == [["begin", "inner", "end"] * trained] * 3
    assert outer.events == ["begin", "end"] * trainer.state.global_step
    assert caplog.text.count("Paired gets no events for skipped steps") == 3 and "Outer gets" not in caplog.text
