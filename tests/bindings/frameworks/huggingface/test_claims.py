"""A Trainer's job trains what was asked, says why it has not, or fails."""

import logging
from concurrent.futures import ThreadPoolExecutor

import pytest

transformers = pytest.importorskip("transformers", reason="pip install '.[huggingface]' in a clone")

from kvstore.bindings.huggingface import LocalStepsCallback, publishing  # noqa: E402
from kvstore.checkpoint.finished import mark_finished  # noqa: E402
from kvstore.checkpoint.periodic import latest_whole, resume_text  # noqa: E402
from kvstore.errors import ConfigError, MismatchError, NotSupportedError  # noqa: E402
from kvstore.values.tally import Tally  # noqa: E402
from tests.bindings.frameworks.huggingface.test_job_progress import DATA, Model, trainer_of  # noqa: E402
from tests.kvstore.conftest import wait_for_snapshot  # noqa: E402

pytestmark = pytest.mark.slow

QUIET = {"disable_tqdm": True, "save_strategy": "no"}


def train_together(trainers):
    with ThreadPoolExecutor(len(trainers)) as pool:
        return [run.exception() for run in [pool.submit(trainer.train) for trainer in trainers]]


class Stop(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **others):
        control.should_training_stop |= state.global_step == 10


def test_a_callback_that_stops_the_job_is_no_shortfall(make_job, tmp_path):
    [store] = make_job(1).stores
    trainer_of(tmp_path, store, Stop(), **QUIET).train()
    assert store.participation.tally == Tally("samples", 320, 40, 280, is_stopped=True)


@pytest.mark.parametrize("batches", [0, 6])
@pytest.mark.costly
def test_a_loop_that_merely_ends_fails_alone(make_job, tmp_path, batches):
    stores = make_job(2, min_workers=1).stores
    first, other = (trainer_of(tmp_path / str(store.rank), store, **QUIET) for store in stores)
    get_batch_samples, train = other.get_batch_samples, other.train

    def too_few(iterator, *args):
        return get_batch_samples(iterator if other.state.global_step < batches else iter(()), *args)

    def train_and_exit():
        try:
            train()
        finally:
            stores[1].close()

    other.get_batch_samples, other.train = too_few, train_and_exit
    outcome, error = train_together([first, other])
    assert isinstance(error, ConfigError) and f"has ended at step {batches} of 40, although nothing" in str(error)
    assert outcome is None and stores[0].participation.tally.missed == 0


@pytest.mark.costly
def test_a_machine_whose_own_data_has_ended_does_not_end_the_others(make_job, tmp_path, monkeypatch):
    monkeypatch.setenv("KVSTORE_ALLOW_MISMATCH", "1")  # runs of such different lengths are refused otherwise
    trainers = []
    for store, size in zip(make_job(2).stores, (160, 40), strict=True):
        args = transformers.TrainingArguments(str(tmp_path / str(size)), num_train_epochs=1, use_cpu=True, **QUIET)
        trainers.append(transformers.Trainer(Model(1, 1), args, train_dataset=DATA[:size]))
        LocalStepsCallback(sync_every=2, kvstore=store).attach(trainers[-1])
    assert train_together(trainers) == [None, None]
    assert trainers[0].state.global_step == 20 and trainers[0].state.epoch == 1
    assert trainers[0].model.weight.item() == trainers[1].model.weight.item()


@pytest.mark.parametrize(
    ("package", "version", "needed"), [("transformers", "4.55.4", "4.56.2"), ("accelerate", "1.2", "1.11")]
)
def test_an_old_library_is_refused_before_the_job_is_joined(make_job, tmp_path, monkeypatch, package, version, needed):
    [store] = make_job(1).stores
    trainer = trainer_of(tmp_path, store, **QUIET)
    monkeypatch.setattr(f"{package}.__version__", version)
    with pytest.raises(NotSupportedError, match=f"needs {package} {needed} or later for shared data, but {version} is"):
        trainer.train()
    assert not store.stats()["keys"]


class Events(transformers.TrainerCallback):
    def __init__(self):
        self.events, self.saves = [], []

    def on_step_begin(self, args, state, control, **others):
        self.events.append(("begin", state.global_step))

    def on_step_end(self, args, state, control, **others):
        self.events.append(("end", state.global_step))
        control.should_log |= state.global_step == 31


@pytest.mark.parametrize("seconds", [3, 40], ids=["a straggler", "on standby"])
@pytest.mark.costly
def test_callbacks_get_every_step_on_a_slow_machine(make_job, tmp_path, seconds):
    class Count(transformers.TrainerCallback):
        steps = 0

        def on_optimizer_step(self, args, state, control, **others):
            self.steps += 1

    trainers, counts, watchers = [], [Count(), Count()], []
    for store, count in zip(make_job(2, timings={"step": [1, seconds]}).stores, counts, strict=True):
        args = transformers.TrainingArguments(str(tmp_path / str(store.rank)), max_steps=60, use_cpu=True, **QUIET)
        watchers += (earlier := Events()), (later := Events())
        trainers.append(transformers.Trainer(Model(1, 1), args, train_dataset=DATA, callbacks=[count, earlier]))
        settings = {"sync_every": 6, "delay": 1, "balance": True, "auto_scale": True}
        LocalStepsCallback(kvstore=store, share_data=True, divide_accumulation=False, **settings).attach(trainers[-1])
        trainers[-1].add_callback(later)
    assert train_together(trainers) == [None, None]
    assert counts[0].steps == 60 and counts[1].steps < (30 if seconds == 3 else 15)
    for watcher in watchers:
        assert watcher.events == [event for step in range(60) for event in (("begin", step), ("end", step + 1))]
    assert all(sum("loss" in row for row in trainer.state.log_history) == 1 for trainer in trainers)


def test_the_log_has_the_real_numbers_of_examples_and_epochs(make_job, tmp_path, caplog):
    trainer = trainer_of(tmp_path, make_job(1).stores[0], Stop(), **QUIET)
    logger = logging.getLogger("transformers.trainer")
    logger.addHandler(caplog.handler)
    try:
        with caplog.at_level(logging.INFO, "transformers.trainer"):
            trainer.train()
    finally:
        logger.removeHandler(caplog.handler)
    assert {"  Num examples = 160", "  Num Epochs = 2"} <= set(caplog.messages)


def test_several_numbers_on_one_line_of_the_log_are_corrected(make_job, tmp_path, caplog, monkeypatch):
    """Unsloth's loop has such a line."""
    trainer = trainer_of(tmp_path, make_job(1).stores[0], Stop(), **QUIET)
    logger, create_optimizer = logging.getLogger("transformers.trainer"), trainer.create_optimizer

    def log_and_create(*args):
        logger.warning("/| Num examples = 644 | Num Epochs = 9,223,372 | Total steps = 161\nGPUs = 1")
        return create_optimizer(*args)

    trainer.create_optimizer = log_and_create
    monkeypatch.setattr(logger, "handlers", [caplog.handler])
    trainer.train()
    expected = "/| Num examples = 160 | Num Epochs = 2 | Total steps = depends on the job's machines\nGPUs = 1"
    assert expected in caplog.messages


@pytest.mark.parametrize("launcher", ["gradkv", "srun"])
def test_each_worker_has_its_own_run_in_a_tracker(tmp_path, monkeypatch, launcher):
    trainer = trainer_of(tmp_path, None, run_name="trial", **QUIET)
    slurm = {"PROCID": "2", "STEP_NUM_TASKS": "3", "LOCALID": "0", "NODEID": "2", "STEP_NUM_NODES": "3"}
    variables = {f"SLURM_{name}": value for name, value in (slurm | {"STEP_NODELIST": "node[1-3]"}).items()}
    for name, value in (
        (variables if launcher == "srun" else {"DMLC_WORKER_ID": "2"}) | {"WANDB_RUN_ID": "a1"}
    ).items():
        monkeypatch.setenv(name, value)
    publishing.prepare(trainer)
    publishing.prepare(trainer)
    assert (trainer.args.run_name, publishing.os.environ["WANDB_RUN_ID"]) == ("trial-worker-2", "a1-worker-2")


def test_a_finished_job_refuses_another_rate_although_the_trainer_has_loaded_the_old_one(make_job, tmp_path):
    trainer_of(tmp_path, None, save_steps=40, disable_tqdm=True).train()
    saved, plain = tmp_path / "saved", str(tmp_path / "checkpoint-40")
    saved.mkdir()
    [store] = make_job(1, 1, checkpoint_dir=str(saved), checkpoint_every=1).stores
    trainer_of(tmp_path, store, **QUIET).train(plain)
    assert store.participation.tally == Tally("samples", 320, 320, 0, is_stopped=False)
    wait_for_snapshot(store)
    mark_finished(saved, [latest_whole(saved).job])
    [store] = make_job(1, 1, resume=resume_text(latest_whole(saved))).stores
    with pytest.raises(MismatchError, match=r"learning_rate=0\.1, not 5e-05\. That training has finished"):
        trainer_of(tmp_path, store, learning_rate=0.1, **QUIET).train(plain)
