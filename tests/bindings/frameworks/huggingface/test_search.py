"""`Trainer.hyperparameter_search` gives all workers the same trials, or is refused before the first one."""

import contextlib
import copy
import gc
import math
import re
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

transformers = pytest.importorskip("transformers", reason="pip install '.[huggingface]' in a clone")
optuna = pytest.importorskip("optuna", reason="pip install '.[test-search]' in a clone")

import torch  # noqa: E402
from transformers import hyperparameter_search as backends  # noqa: E402

from kvstore.bindings.huggingface import LocalStepsCallback  # noqa: E402
from kvstore.checkpoint.periodic import latest_whole, resume_text  # noqa: E402
from kvstore.distributed.store import DistStore  # noqa: E402
from kvstore.errors import ConfigError  # noqa: E402
from tests.bindings.frameworks.huggingface.test_job_progress import DATA  # noqa: E402
from tests.kvstore.conftest import wait_for_snapshot  # noqa: E402
from tests.launched import TIMINGS, Commands  # noqa: E402

pytestmark = pytest.mark.slow

STEPS = 12


class Model(torch.nn.Linear):
    def forward(self, x, return_loss=True):
        return {"loss": super().forward(x).square().mean()}


class Searcher(transformers.TrainerCallback):
    """One worker's script. It records the learning rate, the model's choice and the last step of each training."""

    def __init__(self, folder, store, evaluates=True, share_data=True, sync_every=2, before_step=lambda *_: None):
        gc.freeze()  # each run collects, which is slow among the objects of a freshly imported transformers
        self.trained = []
        self.before_step = before_step
        options = {"eval_strategy": "steps" if evaluates else "no", "eval_steps": 3, "save_strategy": "no"}
        args = transformers.TrainingArguments(
            str(folder / str(store.rank)), max_steps=STEPS, use_cpu=True, disable_tqdm=True, **options
        )
        # The workers evaluate on different data, so each has an objective of its own.
        held_out = DATA[60 * store.rank :][:2]
        self.trainer = transformers.Trainer(None, args, None, DATA, held_out, model_init=self.model, callbacks=[self])
        LocalStepsCallback(sync_every, kvstore=store, share_data=share_data, divide_accumulation=False).attach(
            self.trainer
        )

    def model(self, trial):
        model = Model(1, 1)
        self.start = 1.0
        if isinstance(trial, optuna.Trial):
            self.study = trial.study
            self.start = trial.suggest_float("start", 0.5, 1.0) * len(trial.suggest_categorical("name", ["a", "bb"]))
        torch.nn.init.constant_(model.weight, self.start)
        torch.nn.init.constant_(model.bias, self.start)
        return model

    def on_step_begin(self, args, state, control, **others):
        self.before_step(self, state.global_step)

    def on_train_end(self, args, state, control, **others):
        self.trained.append((args.learning_rate, self.start, state.global_step))

    def search(self, n_trials=3, backend="optuna", rates=None, **options):
        def space(trial):
            if rates is not None:
                return {"learning_rate": trial.suggest_categorical("learning_rate", rates)}
            return {"learning_rate": trial.suggest_float("learning_rate", 1e-3, 1e-1, log=True)}

        return self.trainer.hyperparameter_search(space, n_trials=n_trials, backend=backend, **options)


class PruneSecondTrial(optuna.pruners.BasePruner):
    def prune(self, study, trial):
        return trial.number == 1


def states(searcher):
    return [trial.state.name for trial in searcher.study.trials]


@pytest.mark.parametrize("evaluates", [True, False], ids=["evaluations in training", "only afterwards"])
@pytest.mark.costly
def test_all_workers_have_the_same_trials_with_the_default_sampler(make_job, tmp_path, evaluates):
    job = make_job(2)
    first, other = searchers = [Searcher(tmp_path, store, evaluates) for store in job.stores]
    best = job.parallel(lambda store: searchers[store.rank].search(n_trials=2))
    assert first.trained == other.trained and len(set(first.trained)) == 2
    assert best[0] == best[1]
    assert type(copy.deepcopy(first.study).sampler) is optuna.samplers.TPESampler
    assert best[0].hyperparameters["learning_rate"] == first.trained[int(best[0].run_id)][0]


@pytest.mark.costly
def test_all_workers_return_the_best_trial_of_the_first_ones_storage(make_job, tmp_path):
    storages = [optuna.storages.InMemoryStorage() for _ in range(2)]
    distributions = {"learning_rate": optuna.distributions.FloatDistribution(1e-3, 1e-1, log=True)}
    earlier = optuna.create_trial(value=-1.0, params={"learning_rate": 0.03}, distributions=distributions)
    optuna.create_study(storage=storages[0], study_name="kept").add_trial(earlier)

    job = make_job(2)
    searchers = [Searcher(tmp_path, store) for store in job.stores]
    options = {"n_trials": 1, "study_name": "kept", "load_if_exists": True}
    best = job.parallel(lambda store: searchers[store.rank].search(storage=storages[store.rank], **options))
    assert best == [transformers.trainer_utils.BestRun("0", -1.0, {"learning_rate": 0.03})] * 2


RATES = [0.01, 0.02, 0.04]


def grid(rates=RATES):
    return optuna.samplers.GridSampler({"learning_rate": rates, "start": [1.0], "name": ["a"]}, seed=0)


@pytest.mark.parametrize("earlier", [0, 2], ids=["shared", "continued"])
@pytest.mark.costly
def test_a_grid_in_a_storage_trains_each_open_point_once(make_job, tmp_path, earlier):
    def objective(trial):
        trial.suggest_float("start", 0.5, 1.0), trial.suggest_categorical("name", ["a", "bb"])
        return 100 + trial.suggest_categorical("learning_rate", RATES)

    storages = [f"sqlite:///{tmp_path}/{rank if earlier else 0}.db" for rank in range(2)]
    study = optuna.create_study(storage=storages[0], study_name="kept", sampler=grid())
    study.optimize(objective, n_trials=earlier)
    open_rates = sorted(set(RATES) - {trial.params["learning_rate"] for trial in study.trials})

    job = make_job(2)
    searchers = [Searcher(tmp_path, store) for store in job.stores]
    options = {"n_trials": 9, "rates": RATES, "study_name": "kept", "load_if_exists": True}
    job.parallel(lambda store: searchers[store.rank].search(storage=storages[store.rank], sampler=grid(), **options))
    assert [sorted(rate for rate, _, _ in searcher.trained) for searcher in searchers] == [open_rates] * 2
    assert sorted(trial.params["learning_rate"] for trial in study.trials) == RATES


@pytest.mark.costly
def test_a_trial_that_was_enqueued_in_the_storage_runs_on_all_workers(make_job, tmp_path):
    storage = optuna.storages.InMemoryStorage()
    optuna.create_study(storage=storage, study_name="kept").enqueue_trial({"learning_rate": 0.03})

    job = make_job(2)
    first, other = searchers = [Searcher(tmp_path, store) for store in job.stores]
    options = {"n_trials": 2, "storage": storage, "study_name": "kept", "load_if_exists": True}
    job.parallel(lambda store: searchers[store.rank].search(**options))
    assert first.trained == other.trained and [rate == 0.03 for rate, _, _ in first.trained] == [True, False]


def diverge(searcher):
    searcher.trainer.model.weight.register_hook(lambda gradient: gradient * math.nan)


@pytest.mark.parametrize("first_step", [0, 7, 10])
@pytest.mark.parametrize(("workers", "sync_every"), [(1, 2), (2, 2), (2, "auto"), (3, "auto")])
@pytest.mark.costly
def test_a_trial_that_diverges_fails_and_the_search_continues(make_job, tmp_path, workers, sync_every, first_step):
    def before_step(searcher, step):
        if step >= first_step and len(searcher.study.trials) != 2:
            diverge(searcher)

    job = make_job(workers, timings={"step": [1, 3, 2][:workers], "exchange": 1})
    searchers = [Searcher(tmp_path, store, sync_every=sync_every, before_step=before_step) for store in job.stores]
    best = job.parallel(lambda store: searchers[store.rank].search(pruner=optuna.pruners.NopPruner()))
    assert [states(searcher) for searcher in searchers] == [["FAIL", "COMPLETE", "FAIL"]] * workers
    assert [run.run_id for run in best] == ["1"] * workers
    assert [store.participation.raised_at for store in job.stores] == [None] * workers


@pytest.mark.costly
def test_a_seeded_sampler_draws_as_without_gradkv(make_job, tmp_path):
    def sampler(seed):
        return optuna.samplers.TPESampler(seed=seed, n_startup_trials=2, multivariate=True)

    job = make_job(2)
    first, other = searchers = [Searcher(tmp_path, store) for store in job.stores]
    job.parallel(lambda store: searchers[store.rank].search(sampler=sampler(store.rank)))

    plain = optuna.create_study(sampler=sampler(0))
    for trial, same in zip(first.study.trials, other.study.trials, strict=True):
        asked = plain.ask(trial.distributions)
        plain.tell(asked, trial.value)
        assert (asked.params, trial.value) == (trial.params, same.value) and same.params == trial.params


@pytest.mark.parametrize(("workers", "share_data"), [(1, True), (2, True), (2, False)])
@pytest.mark.costly
def test_a_pruned_trial_ends_early_on_all_workers(make_job, tmp_path, workers, share_data):
    job = make_job(workers, min_workers=1)
    searchers = [Searcher(tmp_path, store, share_data=share_data) for store in job.stores]
    pruners = [PruneSecondTrial(), optuna.pruners.ThresholdPruner(upper=-1.0)]  # the latter would prune every trial
    best = job.parallel(lambda store: searchers[store.rank].search(pruner=pruners[store.rank]))
    for searcher in searchers:
        assert states(searcher) == ["COMPLETE", "PRUNED", "COMPLETE"]
        assert [step < STEPS for _, _, step in searcher.trained] == [False, True, False]
        assert searcher.trained == searchers[0].trained
    assert best[0] == best[-1]


@pytest.mark.costly
def test_the_first_workers_clock_ends_the_search(make_job, tmp_path):
    job = make_job(2)
    searchers = [Searcher(tmp_path, store) for store in job.stores]
    job.parallel(lambda store: searchers[store.rank].search(timeout=[1e-9, 1e9][store.rank]))
    assert [states(searcher) for searcher in searchers] == [["COMPLETE"]] * 2


@pytest.mark.costly
def test_a_search_outlasts_a_lost_worker_and_refuses_its_return(make_job, tmp_path):
    job = make_job(2, max_workers=2, initial_workers=2, min_workers=1, heartbeat=0.05)
    is_alone, was_refused = threading.Event(), threading.Event()

    def fail(searcher, step):
        if step == 3:
            raise InterruptedError

    def wait(searcher, step):
        if step == 8:
            is_alone.set()
            assert was_refused.wait(60)

    lost = Searcher(tmp_path, job.stores[1], before_step=fail)
    staying = Searcher(tmp_path, job.stores[0], before_step=wait)
    with ThreadPoolExecutor(1) as pool:
        searching = pool.submit(staying.search, pruner=PruneSecondTrial())
        with pytest.raises(InterruptedError):
            lost.search()
        job.stores[1].close()
        assert is_alone.wait(60)

        job.stores[1] = DistStore("dist_sync", msgspec.structs.replace(job.config, worker_id=1))
        try:
            with pytest.raises(ConfigError, match=r"continues without it\. To search on all machines, start them"):
                Searcher(tmp_path, job.stores[1]).search()
        finally:
            job.stores[1].close()
            was_refused.set()
        searching.result()
    assert states(staying) == ["COMPLETE", "PRUNED", "COMPLETE"]


@pytest.mark.costly
def test_only_a_sampler_that_can_repeat_its_trial_continues_a_checkpoint(make_job, tmp_path):
    def fail(searcher, step):
        wait_for_snapshot(store)
        if step == 5:
            raise InterruptedError

    saved = tmp_path / "saved"
    saved.mkdir()
    [store] = make_job(checkpoint_dir=str(saved), checkpoint_every=1).stores
    with pytest.raises(InterruptedError):
        Searcher(tmp_path, store, before_step=fail).search(sampler=optuna.samplers.TPESampler(seed=0))

    [resumed] = make_job(checkpoint_dir=str(saved), resume=resume_text(latest_whole(saved))).stores
    steps = []
    searcher = Searcher(tmp_path, resumed, before_step=lambda searcher, step: steps.append(step))
    with pytest.raises(ConfigError, match="choose an empty --checkpoint-dir"):
        searcher.search()
    searcher.search(n_trials=2, sampler=optuna.samplers.TPESampler(seed=0))
    assert steps == [*range(4, STEPS), *range(STEPS)]


def test_trials_in_threads_are_refused(make_job, tmp_path):
    with pytest.raises(ConfigError, match="n_jobs is 2, but a job trains one trial at a time"):
        Searcher(tmp_path, make_job().stores[0]).search(n_jobs=2)


def test_ray_tune_is_refused_only_on_several_workers(make_job, tmp_path, monkeypatch):
    monkeypatch.setattr(backends.RayTuneBackend, "ensure_available", lambda self: None)
    monkeypatch.setattr(backends, "run_hp_search_ray", lambda *args: "the best run")
    searcher = Searcher(tmp_path, make_job().stores[0])
    monkeypatch.setenv("DMLC_NUM_WORKER", "1")
    assert searcher.search(backend="ray") == "the best run"
    monkeypatch.setenv("DMLC_NUM_WORKER", "2")
    with pytest.raises(ConfigError, match='Use backend="optuna", or launch each trial as a job of its own'):
        searcher.search(backend="ray")


@pytest.mark.parametrize("rates", [(0.1, 0.1), (0.1, 0.2), (1e30, 1e30)], ids=["equal", "different", "diverging"])
def test_a_sweep_of_wandb_trains_only_equal_trials(make_job, tmp_path, monkeypatch, rates):
    def agent(trainer, n_trials, direction, rate):
        trainer.hp_search_backend = None  # or the Trainer would import wandb
        for _ in range(2):
            with contextlib.suppress(Exception):  # as W&B's agent does
                trainer.train(resume_from_checkpoint=None, trial={"learning_rate": rate, "_wandb": id(trainer)})

    monkeypatch.setattr(backends.WandbBackend, "ensure_available", lambda self: None)
    monkeypatch.setattr(backends, "run_hp_search_wandb", agent)
    monkeypatch.setattr("transformers.integrations.hp_params", dict)
    job = make_job(2)
    searchers = [Searcher(tmp_path, store) for store in job.stores]
    for searcher in searchers if rates[0] > 1 else ():
        searcher.before_step = lambda searcher, step: diverge(searcher)
    errors = job.errors(lambda store: searchers[store.rank].search(backend="wandb", rate=rates[store.rank]))
    for error, searcher in zip(errors, searchers, strict=True):
        if rates[0] == rates[1]:
            assert error is None and len(searcher.trained) == (0 if rates[0] > 1 else 2)
        else:
            assert "W&B has given the workers different trials" in str(error) and not searcher.trained


SCRIPT = """
import os, sys, torch, transformers

class Model(torch.nn.Linear):
    def forward(self, x, return_loss=True):
        return {"loss": super().forward(x).square().mean()}

def space(trial):
    return {"learning_rate": trial.suggest_float("learning_rate", 0.01, 0.1)}

def make_trainer(name):
    folder = os.path.join(sys.argv[1], name + os.environ["DMLC_WORKER_ID"])
    args = transformers.TrainingArguments(folder, max_steps=4, use_cpu=True, disable_tqdm=True)
    data = [{"x": torch.tensor([number / 64])} for number in range(64)]
    return transformers.Trainer(None, args, None, data, data, model_init=lambda: Model(1, 1))

print(f"best <{make_trainer('search').hyperparameter_search(space, n_trials=2, backend='optuna')}>")
print(f"steps <{make_trainer('final').train(resume_from_checkpoint=True).global_step}>")
"""


def test_an_unchanged_command_searches_and_passes_over_an_unfinished_save(forked_trainers, tmp_path):
    for worker in range(2):
        (tmp_path / f"final{worker}/checkpoint-2").mkdir(parents=True)
    with Commands() as commands:
        commands.LIMIT = 240
        job = commands.start_launcher(["--local-steps", "-n", "2"], [sys.executable, "-c", SCRIPT, tmp_path], **TIMINGS)
        job.finish()
    first, other = re.findall(r"best <(.*)>", job.printed)
    assert first == other and "learning_rate" in first
    assert job.printed.count("steps <4>") == job.printed.count("checkpoint-2 is incomplete") == 2


COMPRESSING = """
import os, sys, optuna, torch, transformers
from kvstore.bindings.huggingface import CompressionCallback

class Model(torch.nn.Linear):
    def forward(self, x, return_loss=True):
        return {"loss": super().forward(x).square().mean()}

class Trials(transformers.TrainerCallback):
    def on_train_end(self, args, state, control, model, **others):
        trials.append((state.global_step, args.learning_rate, model.weight.item()))

class PruneSecondTrial(optuna.pruners.BasePruner):
    def prune(self, study, trial):
        return trial.number == 1

def space(trial):
    return {"learning_rate": trial.suggest_float("learning_rate", 0.01, 0.1)}

trials, worker = [], int(os.environ["DMLC_WORKER_ID"])
options = {"max_steps": 4, "eval_strategy": "steps", "eval_steps": 2, "use_cpu": True, "disable_tqdm": True}
args = transformers.TrainingArguments(f"{sys.argv[1]}/{worker}", **options)
data = [{"x": torch.tensor([number / 64])} for number in range(64)]
parts = {"model_init": lambda: Model(1, 1), "callbacks": [CompressionCallback(), Trials()]}
trainer = transformers.Trainer(None, args, None, data, [data[worker]], **parts)
pruner = optuna.pruners.NopPruner() if worker else PruneSecondTrial()
best = trainer.hyperparameter_search(space, n_trials=3, backend="optuna", pruner=pruner)
sys.stdout.write(f"result <{[trial[0] for trial in trials]} {trials} {best}>\\n")
"""


def test_machines_that_compress_their_gradients_search_together(preloaded, tmp_path):
    (script := tmp_path / "search.py").write_text(COMPRESSING)
    with Commands() as commands:
        commands.LIMIT = 240
        output = commands.start_launcher(["-n", "2"], [*preloaded, script, tmp_path]).finish()
    first, other = re.findall(r"result <(.*)>", output)
    assert first == other and first.startswith("[4, 2, 4]")
