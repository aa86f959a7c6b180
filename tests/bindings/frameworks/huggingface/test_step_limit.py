"""With shared data, a job takes all of `max_steps`. With `divide_accumulation=True`, they stand for samples."""

import pytest

transformers = pytest.importorskip("transformers", reason="pip install '.[huggingface]' in a clone")

import torch  # noqa: E402

from kvstore.errors import ConfigError  # noqa: E402
from tests.bindings.frameworks.huggingface.test_accumulation import (  # noqa: E402
    Generating,
    threads_always_step,  # noqa: F401
    trainer_of,
)

pytestmark = [pytest.mark.slow, pytest.mark.costly]

NO_SOONER = "the job takes all of max_steps=12, so each machine beyond %d adds data and saves no time"
LIMITED = {"max_steps": 12, "gradient_accumulation_steps": 3, "warmup_steps": 0, "learning_rate": 1.0, "save_steps": 2}
RATES = [1 - step / 12 for step in range(12)]


class Watch(transformers.TrainerCallback):
    """Records each step's learning rate, and the steps at which `args.max_steps` says that training ends."""

    def __init__(self):
        self.rates, self.last_steps = [], []

    def on_optimizer_step(self, args, state, control, optimizer, **others):
        self.rates.append(optimizer.param_groups[0]["lr"])

    def on_step_end(self, args, state, control, **others):
        if state.global_step == args.max_steps:
            self.last_steps.append(state.global_step)


class OwnSchedule(transformers.Trainer):
    def create_scheduler(self, *args, **kwargs):
        self.lr_scheduler = torch.optim.lr_scheduler.LambdaLR(self.optimizer, lambda at: 1 - at / self.args.max_steps)
        return self.lr_scheduler


class HandWrittenSchedule(transformers.Trainer):
    class Scheduler:
        step = load_state_dict = staticmethod(lambda *_: None)
        state_dict = dict
        get_last_lr = staticmethod(lambda: [1.0])

    def create_scheduler(self, *args, **kwargs):
        self.lr_scheduler = self.Scheduler()
        return self.lr_scheduler


@pytest.fixture
def told(caplog):
    return lambda: [text for text in caplog.messages if "max_steps" in text]


@pytest.fixture
def train(make_job, tmp_path):
    """Trains on that many machines, or without gradkv for 0, and returns the first machine's `Watch`."""

    def run(machines=3, resume_at=None, arguments=None, **settings):
        def machine(store):
            rank = store and store.rank
            trainers[rank].train(
                resume_at and str(tmp_path / str(rank if resume_in_job else None) / f"checkpoint-{resume_at}")
            )

        resume_in_job = not (tmp_path / "None").exists()
        for file in tmp_path.rglob("rng_state.pth"):
            file.unlink()  # to load it, the Trainer edits a list of the whole process, which these threads share

        job = make_job(machines, timings={"step": 1, "exchange": 0.6}) if machines else None
        trainers, watches = {}, []
        for store in job.stores if job else [None]:
            trainer = trainer_of(tmp_path, store, arguments=LIMITED | (arguments or {}), **settings)
            trainer.add_callback(watch := Watch())
            watch.batches = trainer.steps.batches
            trainers[store and store.rank] = trainer
            watches.append(watch)
        job.parallel(machine) if job else machine(None)
        assert {trainer.args.max_steps for trainer in trainers.values()} == {(LIMITED | (arguments or {}))["max_steps"]}
        return watches[0]

    return run


def test_machines_that_divide_the_step_take_the_scripts_steps_on_its_schedule(train, told):
    watch = train()
    assert (watch.batches, watch.rates, watch.last_steps, told()) == ([1] * 12, pytest.approx(RATES), [12], [])


def test_machines_beyond_the_parts_of_a_step_take_all_steps_too(train, told):
    watch = train(arguments={"gradient_accumulation_steps": 2})
    assert (watch.batches, watch.rates, watch.last_steps) == ([1] * 12, pytest.approx(RATES), [12])
    assert told() == [NO_SOONER % 2]


@pytest.mark.parametrize("machines", [1, 3])
def test_epochs_that_end_with_a_short_step_do_not_shorten_the_run(train, machines):
    watch = train(machines, arguments={"per_device_train_batch_size": 100}, divide_accumulation=True)  # 3.2 steps
    assert (watch.rates, watch.last_steps) == (pytest.approx(RATES), [12])


@pytest.mark.parametrize(
    "settings",
    [{"arguments": {"optim": "sgd"}}, {"auto_scale": False, "kind": OwnSchedule}, {"outer_lr": 0.5}],
    ids=["sgd", "own schedule", "outer_lr"],
)
def test_machines_that_keep_whole_steps_take_all_of_them(train, told, settings):
    watch = train(**settings)
    assert (watch.batches, watch.rates, watch.last_steps) == ([3] * 12, pytest.approx(RATES), [12])
    assert told() == [NO_SOONER % 1]


@pytest.mark.parametrize("kind", [transformers.Trainer, OwnSchedule])
def test_on_request_they_train_on_the_scripts_samples_in_fewer_steps(train, told, kind):
    watch = train(divide_accumulation=True, kind=kind, arguments={"optim": "sgd"})
    assert (watch.batches, watch.rates, watch.last_steps, told()) == ([3] * 4, pytest.approx(RATES[::3]), [4], [])


def test_a_trainer_that_cuts_up_its_own_batches_takes_all_steps(train):
    assert train(kind=Generating).batches == [3] * 12


def test_without_the_division_every_machine_takes_all_steps(train, told):
    watch = train(divide_accumulation=False)
    assert (watch.batches, watch.rates, told()) == ([3] * 12, pytest.approx(RATES), [])


def test_a_scheduler_that_the_job_cannot_set_gets_all_steps(train):
    assert train(kind=HandWrittenSchedule).batches == [1] * 12


def test_epochs_and_a_single_machine_get_no_line(train, told):
    train(arguments={"max_steps": -1, "num_train_epochs": 0.1})
    assert train(machines=1).rates == pytest.approx(RATES)
    assert told() == []


def test_a_job_that_began_with_whole_steps_divides_the_remaining_ones(train):
    """Its checkpoint has trained on twice the samples of one machine's 12 steps."""
    train(divide_accumulation=False)
    watch = train(resume_at=8)
    assert (watch.batches, watch.rates) == ([1] * 4, pytest.approx(RATES[8:]))


@pytest.mark.parametrize("machines", [0, 3], ids=["without gradkv", "in a job"])
def test_the_samples_stay_those_of_the_checkpoint_if_the_first_machine_has_a_smaller_batch(train, machines):
    train(machines, divide_accumulation=True)
    watch = train(resume_at=8, arguments={"per_device_train_batch_size": 1}, divide_accumulation=True)
    assert watch.batches == [1] * 8
    assert watch.rates == pytest.approx([1 - (8 + step / 2) / 12 for step in range(8)], abs=0.51 / 12)


def test_a_periodic_checkpoint_beyond_max_steps_is_refused_in_steps():
    from kvstore.local_steps.sampling.ledger import Ledger
    from kvstore.local_steps.sampling.plan import Planner, ThroughputReport

    def planner(steps):
        return Planner(None, steps, period=1).for_data_of_steps(size=100, throughput=4)

    ledger = planner(20).at_start(Ledger.new(100, 0, 2), dict.fromkeys((0, 1), ThroughputReport(0, 4, 0, 3)))
    planner(13).check_not_passed(ledger, step=6)
    with pytest.raises(
        ConfigError, match="trained for 12 steps, but this run asks for only 11: raise the number of steps"
    ):
        planner(11).check_not_passed(ledger, step=6)
