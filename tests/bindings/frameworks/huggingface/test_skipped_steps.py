"""The events that a Trainer's callbacks get on a machine that skips steps, in a job of threads."""

import pytest

transformers = pytest.importorskip("transformers", reason="pip install '.[huggingface]' in a clone")

from kvstore.bindings.huggingface import LocalStepsCallback  # noqa: E402
from kvstore.errors import ConfigError  # noqa: E402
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

    return type("Paired", (Outer,), {event: method, "may_skip_steps": True})()


@pytest.mark.parametrize("slowness", [3, 100], ids=["straggler", "standby"])
@pytest.mark.costly
def test_a_callback_gets_all_its_events_of_a_step_or_none(make_job, tmp_path, slowness):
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


class Counter(transformers.TrainerCallback):
    def __init__(self):
        self.steps = []

    def on_optimizer_step(self, args, state, control, **others):
        self.steps.append(state.global_step)


def two_speeds(make_job, folder, **settings):
    """Return the Trainers of a fast and a slow machine. Each lists the steps that it trains in `trained`."""
    trainers = []
    for store in make_job(2, timings={"step": [1, 3], "exchange": 1}).stores:
        observer = Counter()
        observer.may_skip_steps = True
        trainer = trainer_of(folder / str(store.rank), None, observer, save_strategy="no", disable_tqdm=True)
        trainer.args.num_train_epochs = 2
        trainer.trained = observer.steps
        LocalStepsCallback(kvstore=store, share_data=True, **settings).attach(trainer)
        trainers.append(trainer)
    return trainers


@pytest.mark.parametrize("rank", [0, 1], ids=["on the fast machine", "on the slow machine"])
@pytest.mark.costly
def test_no_machine_skips_a_step_that_a_callback_may_need(make_job, tmp_path, caplog, rank):
    trainers = two_speeds(make_job, tmp_path, sync_every="auto")
    trainers[rank].add_callback(counter := Counter())
    assert train_together(trainers) == [None] * 2
    assert trainers[0].trained == trainers[1].trained == counter.steps == list(range(trainers[0].state.global_step))
    assert caplog.text.count("Counter handles on_optimizer_step") == 1


@pytest.mark.parametrize("may_skip", [False, True])
@pytest.mark.costly
def test_a_training_step_of_the_script_gets_every_step_unless_it_may_skip(make_job, tmp_path, may_skip):
    class Own(transformers.Trainer):
        may_skip_steps = may_skip

        def training_step(self, *args, **kwargs):
            return super().training_step(*args, **kwargs)

    fast, slow = trainers = two_speeds(make_job, tmp_path, sync_every="auto")
    slow.__class__ = Own
    assert train_together(trainers) == [None] * 2
    assert (slow.trained != fast.trained) == may_skip


@pytest.mark.costly
def test_a_job_with_just_in_time_checkpoints_balances(make_job, tmp_path):
    stock = pytest.importorskip("transformers.trainer_jit_checkpoint").JITCheckpointCallback
    fast, slow = trainers = two_speeds(make_job, tmp_path, sync_every="auto")
    for trainer in trainers:
        trainer.add_callback(stock)
    assert train_together(trainers) == [None] * 2
    assert len(slow.trained) < 0.6 * len(fast.trained)


@pytest.mark.costly
def test_a_callback_that_is_added_too_late_for_that_is_refused(make_job, tmp_path):
    class Adder(transformers.TrainerCallback):
        def on_epoch_begin(self, args, state, control, **others):
            trainers[1].add_callback(Counter())

    trainers = two_speeds(make_job, tmp_path, sync_every="auto")
    trainers[1].add_callback(Adder())
    _, error = train_together(trainers)
    assert isinstance(error, ConfigError) and "It was added during training" in str(error)
