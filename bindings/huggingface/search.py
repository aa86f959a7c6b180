"""`Trainer.hyperparameter_search` in a job of several Trainers, where each trial is one training run of all workers.

Each worker's Trainer runs a search of its own. With Optuna, one rule keeps these searches equal: **all workers take the
first worker's answer**, for each parameter that is drawn, for pruning, for the objective and for the end of the search.
So every worker has a whole study, with the same best trial. Only the first worker's is in the script's storage.

Ray Tune and W&B choose their trials outside of the Trainer's process, so nothing can make those equal.
"""

from __future__ import annotations

import copy
import importlib
import json
import math
import os
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from kvstore.bindings.frameworks.patches import Patches
from kvstore.bindings.huggingface import internals
from kvstore.bindings.torch.ddp.job.job import JobChannel
from kvstore.config import read_config
from kvstore.errors import ConfigError, KVStoreError, NonFiniteError
from kvstore.local_steps.resume.run_order import has_trained
from kvstore.store import KVStore

if TYPE_CHECKING:
    from optuna import Study, Trial
    from optuna.distributions import BaseDistribution
    from optuna.samplers import BaseSampler
    from optuna.trial import FrozenTrial, TrialState
    from transformers import Trainer
    from transformers.trainer_utils import BestRun, TrainOutput

_OTHER_WAYS = 'Use backend="optuna", or launch each trial as a job of its own'


def refuse_ray_tune() -> None:
    """Raise ConfigError if the job starts with several workers, each of which would choose its own trials.

    This reads only the environment: this process does not train, so it must not join the job.
    """
    config = read_config(os.environ, ())
    if (config.initial_workers or config.num_workers or 1) > 1:
        raise ConfigError(f"with Ray Tune, each worker of the job would choose its own trials. {_OTHER_WAYS}")


def run_sweep(run: Callable[[], BestRun], trainer: Trainer, store: KVStore | None) -> BestRun:
    """Run a W&B sweep as `run()`, and return its result. A trial trains only if all workers of `store` have the same.

    A grid sweep, for example, can give all workers the same trial.

    W&B catches the exceptions of trials. So the first error of gradkv also fails all later trials, and is raised again
    when the sweep returns. A trial that diverges fails alone.

    Raises:
        ConfigError: The workers' trials differ. Any other error of gradkv within a trial is raised too.
    """
    errors: list[KVStoreError] = []

    def train[R](method: Callable[..., R], *args: object, trial: Mapping[str, object], **kwargs: object) -> R:
        """Compare the workers' trial parameters, run the trial, and return its result. Keep an error of gradkv."""
        if errors:
            raise errors[0].fresh()
        try:
            parameters = {name: value for name, value in trial.items() if not name.startswith("_")}
            trials = {} if store is None else store.group.all_gather(parameters, "the next trial")
            if any(other != trials[min(trials)] for other in trials.values()):
                raise ConfigError(f"W&B has given the workers different trials, by rank {trials}. {_OTHER_WAYS}")
            return method(*args, trial=trial, **kwargs)
        except KVStoreError as error:
            if not isinstance(error, NonFiniteError):
                errors.append(error)
            raise

    with Patches() as patches:
        internals.around_trial(patches, trainer, train)
        best = run()
    if errors:
        raise errors[0]
    return best


class OptunaSearch:
    """One process's part in a search with Optuna. All processes of the Trainer create it.

    Only a Trainer's process zero has a study. Its other processes get the drawn parameters from the Trainer.
    """

    def __init__(
        self,
        patches: Patches,
        trainer: Trainer,
        store: KVStore | None,
        everyone: JobChannel | None,
        options: dict[str, Any],
    ) -> None:
        """Patch the Trainer, and edit `options`, the search's keyword arguments for Optuna.

        `store` is None unless this process has a study and other workers may have theirs. With a store, the sampler is
        wrapped, this object takes over the timeout, and all workers but the first keep their study in memory.
        `everyone` connects the processes of all machines under gradient compression, and is None with local steps.

        Raises:
            ConfigError: This worker cannot have the same trials as the job.
        """
        self._trainer = trainer
        self._store = store
        self._everyone = everyone
        self._optuna = importlib.import_module("optuna")  # The script itself need not import it.
        self._deadline = math.inf
        self._is_pruned = False
        catch = options.get("catch", ())
        self._caught = (self._optuna.TrialPruned, *(catch if isinstance(catch, Iterable) else [catch]))
        """The exceptions of a trial after which Optuna continues the search."""
        self._is_aborted = False
        """Whether another exception has ended a trial. The other workers may then still be training."""

        internals.around_trial(patches, trainer, self._run_trial)
        internals.after_report_to_search(patches, trainer, self._stop_if_pruned)
        if store is None:
            return

        _check_search(store, options)
        sampler = options.get("sampler") or self._optuna.samplers.TPESampler()
        options["sampler"] = _SharedSampler(sampler, self._from_first_worker, self._agree_on_stop)
        # The workers may reach the same storage, in which each would record every trial.
        if store.rank > 0:
            options.pop("storage", None)
        # Optuna would read each machine's own clock, and one might begin a trial without the others.
        if (timeout := options.pop("timeout", None)) is not None:
            self._deadline = time.monotonic() + timeout

    def first_workers_best(self, best: BestRun | list[BestRun]) -> BestRun | list[BestRun]:
        """Return the first worker's `BestRun`, or its list of them, given this worker's own `best`.

        This is a collective, and without a store it returns `best` itself. If the results differ, only the id,
        objective and hyperparameters are taken over.

        They may differ, because a study in a storage may have other trials too.
        """
        if self._store is None:
            return best

        # A `BestRun` begins with its id, objective and hyperparameters. Only these three fields are sent.
        runs = best if isinstance(best, list) else [best]
        own_json = json.dumps([run[:3] for run in runs], default=lambda value: type(value).__name__)
        first_json = self._from_first_worker(own_json, "the best trial")
        if first_json == own_json:  # Keep the original, whose categories need not fit JSON.
            return best

        first_runs = [type(runs[0])(*fields) for fields in json.loads(first_json)]
        return first_runs if isinstance(best, list) else first_runs[0]

    def _from_first_worker(self, value: object, topic: str) -> Any:
        """Return the first worker's `value`. All workers must call this, and never while one of them trains.

        It is a blocking all-gather of JSON text. Without a store, `value` is returned unchanged.
        """
        if self._store is None:
            return value
        texts = self._store.group.all_gather(json.dumps(value), topic, str)  # Unlike msgspec, json keeps NaN.
        return json.loads(texts[texts.root])

    def _run_trial(
        self, train: Callable[..., TrainOutput], *args: object, trial: Trial, **kwargs: object
    ) -> TrainOutput | None:
        """Train one trial, and then adopt the first worker's objective and its decision on pruning.

        A trial whose weights diverge gets the objective NaN, for which Optuna marks it as failed. Raises
        `optuna.TrialPruned` if the first worker has pruned the trial.
        """
        trainer = self._trainer
        self._is_pruned = False
        try:
            with Patches() as patches:
                internals.around_pruning(patches, trial, self._defer_pruning)
                output = train(*args, trial=trial, **kwargs)
        except NonFiniteError:  # All processes of the job raise it.
            output = None
            internals.set_objective(trainer, math.nan)
        except BaseException as error:
            self._is_aborted = not isinstance(error, self._caught)
            raise

        # The Trainer would evaluate next. Each machine gets another result, at least by rounding.
        if trainer.objective is None:
            internals.set_objective(trainer, trainer.compute_objective(trainer.evaluate()))

        # Only a Trainer's process zero has a trial with a study.
        if not hasattr(trial, "study"):
            return output

        own_result = [np.asarray(trainer.objective, float).tolist(), self._is_pruned]
        objective, is_pruned = self._from_first_worker(own_result, "the result of the trial")
        internals.set_objective(trainer, objective)
        if is_pruned:
            raise self._optuna.TrialPruned
        return output

    def _agree_on_stop(self, study: Study) -> None:
        """After a trial, stop the search if and only if the first worker does: by its sampler, script or clock.

        This is a collective, unless an exception is ending the search on this worker.
        """
        if not self._is_aborted:
            stops = internals.is_study_stopped(study) or time.monotonic() >= self._deadline
            internals.set_study_stopped(study, self._from_first_worker(stops, "the end of the search"))

    def _defer_pruning(self, should_prune: Callable[[], bool]) -> bool:
        """Record the pruner's verdict on the first worker, and return False, so that the Trainer stays in its loop.

        The other workers are still training. They evaluate at different times, so a worker that waited for the others
        here could hold up their rounds.
        """
        is_first = self._store is None or self._store.rank == 0
        self._is_pruned |= bool(should_prune()) and is_first
        return False

    def _stop_if_pruned(self) -> None:
        """Stop training if the trial is pruned, as early stopping does.

        All processes of the Trainer must call this, since a verdict in any of them counts.

        With local steps, the other workers follow after their next round. With gradient compression they cannot take a
        step without this one, so all stop at once.
        """
        if self._everyone is None:
            is_pruned = internals.holds_in_any_process(self._trainer, self._is_pruned)
        else:
            is_pruned = any(self._everyone.all_gather(self._is_pruned, "whether the trial is pruned", bool).values())
        if is_pruned:
            internals.stop_training(self._trainer)


def _check_search(store: KVStore, options: Mapping[str, object]) -> None:
    """Raise ConfigError if taking the first worker's answers cannot keep this Optuna search correct.

    That is the case for a worker that joins late, for a job that resumes without a sampler of the script's, and for
    parallel trials.
    """
    if store.replaces:
        raise ConfigError(
            f"worker {store.rank} has joined the running job, so it lacks the earlier trials of its hyperparameter "
            "search, which continues without it. To search on all machines, start them together, as with "
            "`gradkv launch -n 2 --remote-workers 1`"
        )
    # A script's own sampler may have a seed, and then draws the interrupted trial again.
    if store.checkpoints.resuming and not has_trained(store) and options.get("sampler") is None:
        raise ConfigError(
            "this search would continue the job's checkpoint with other hyperparameters: choose an empty "
            "--checkpoint-dir. A study with storage, study_name and load_if_exists then still has its finished trials"
        )

    if options.get("n_jobs", 1) != 1:
        raise ConfigError(f"n_jobs is {options['n_jobs']}, but a job trains one trial at a time: leave it out")


class _SharedSampler:
    """An Optuna sampler that lets `sampler` propose each parameter, and returns the first worker's proposal.

    To Optuna, all parameters seem independent. So the workers make one call for each, even if their studies have
    different histories in a storage, and only some of their samplers draw several parameters together.
    """

    def __init__(
        self, sampler: BaseSampler, first_workers: Callable[[object, str], Any], agree_on_stop: Callable[[Study], None]
    ) -> None:
        """Wrap `sampler`. The other arguments are collectives.

        `first_workers(value, topic)` returns the first worker's value, and `agree_on_stop(study)` follows each trial.
        """
        self._sampler = sampler
        self._first_workers = first_workers
        self._agree_on_stop = agree_on_stop
        self._joint_space: Mapping[str, BaseDistribution] = {}
        self._joint_values: Mapping[str, object] = {}

    def __getattr__(self, name: str) -> object:
        """Delegate all other attributes to the wrapped sampler."""
        return getattr(self._sampler, name)

    def __reduce__(self) -> tuple[object, ...]:
        """Pickle or copy as the plain sampler, so that a saved study does not contain this wrapper."""
        return copy.copy, (self._sampler,)

    def before_trial(self, study: Study, trial: FrozenTrial) -> None:
        """Give the trial the parameters that were enqueued in the first worker's storage. This is a collective.

        Optuna does not ask the sampler for those.
        """
        self._sampler.before_trial(study, trial)
        if enqueued := self._first_workers(internals.enqueued_parameters(trial), "the enqueued parameters"):
            internals.enqueue_parameters(trial, enqueued)

    def after_trial(self, study: Study, trial: FrozenTrial, state: TrialState, values: Sequence[float] | None) -> None:
        """Let the wrapped sampler stop the search, as at the end of a grid, and then follow the first worker's."""
        self._sampler.after_trial(study, trial, state, values)
        self._agree_on_stop(study)

    def infer_relative_search_space(self, study: Study, trial: FrozenTrial) -> dict[str, object]:
        """Return an empty space, so that Optuna asks for every parameter through `sample_independent`."""
        return {}

    def sample_relative(
        self, study: Study, trial: FrozenTrial, search_space: Mapping[str, BaseDistribution]
    ) -> dict[str, object]:
        """Store the wrapped sampler's joint proposal for `sample_independent`, and return no parameters.

        Optuna calls this once in each trial, before the first `sample_independent`.
        """
        self._joint_space = self._sampler.infer_relative_search_space(study, trial)
        self._joint_values = self._sampler.sample_relative(study, trial, self._joint_space)
        return {}

    def sample_independent(self, study: Study, trial: FrozenTrial, name: str, distribution: BaseDistribution) -> object:
        """Propose a value for one parameter, and return the first worker's proposal. This is a collective."""
        if name in self._joint_values and self._joint_space.get(name) == distribution:
            proposal = self._joint_values[name]
        else:
            proposal = self._sampler.sample_independent(study, trial, name, distribution)

        # The internal form is a number, also for a category that does not fit JSON.
        number = self._first_workers(distribution.to_internal_repr(proposal), f"the trial's {name}")
        return distribution.to_external_repr(number)
