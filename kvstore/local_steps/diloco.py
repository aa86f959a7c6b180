"""`LocalSteps` (DiLoCo): workers run local steps; the servers apply an outer optimizer to the mean pseudo-gradient.

Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models", arXiv 2311.08105. One round:

- Each worker w takes H steps with its inner optimizer, from the global weights x to x_w.
- It pushes the pseudo-gradient x - x_w.
- The servers average over the workers and take one step of the outer optimizer, `diloco`: SGD with Nesterov momentum.
  By default its step grows with the number of workers (`outer/default_scaled_merge`, `auto_scale/`).
- All workers continue from the new x. Their inner optimizers keep their state.

A worker thus communicates once every H steps, and its traffic can be compressed to two bits per element.

Two techniques from "Streaming DiLoCo" (arXiv 2501.18512) hide that communication. With a `delay`, workers keep training
while a round is in flight. When its result x is applied, x_w becomes x + (x_w - x_s), where x_s is the value that x_w
had when it was sent; x_w - x_s counts towards the next round. With
`fragments`, groups of arrays synchronize at staggered steps, which spreads the traffic evenly. `timing/` says at
which steps rounds begin and end.

An external update y, such as weights that the user loads between rounds (`set_weights`), is not a pseudo-gradient.
Before its next push, rank 0 sets the servers' x to y, uncompressed, and pushes y - x_w. Other workers need not know
about it: their pushes stay small.

A worker that joins a running job, or misses a `round_deadline`, is *behind*. Within one call of `step` it catches up
with the global weights and the step count, while the others continue (`resume/catch_up`).
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import replace
from datetime import timedelta
from operator import attrgetter
from typing import Any

from kvstore.compression.policy import AUTO
from kvstore.local_steps.auto_scale.rule import Scaling
from kvstore.local_steps.checks.same_batches import SameBatchCheck
from kvstore.local_steps.engine import Engine
from kvstore.local_steps.outer.optimizer import Merge
from kvstore.local_steps.settings import (
    OUTLIER_FACTOR,
    AutoScaleSetting,
    Delay,
    FixedSettings,
    Interface,
    Interval,
    Settings,
    settings_among,
)
from kvstore.piggyback import Piggyback
from kvstore.shared_types import Count, Key
from kvstore.store import KVStore
from kvstore.validation import convert_value


def _of_engine(name: str) -> Any:
    """Return a property that reads and assigns the attribute `name` of the instance's `_engine`."""
    return property(attrgetter(f"_engine.{name}"), lambda local, value: vars(local._engine).update({name: value}))


class LocalSteps(FixedSettings):
    """Local SGD with an outer optimizer (DiLoCo), for arrays of any library. It communicates every `sync_every` steps.

    All ranks must create it at the same point with the same settings, and call `step` the same number of times. It sets
    the store's optimizer and compression, so a store supports only one instance at a time: the one created last.

    Args:
        kv: A synchronous store.
        arrays: A mapping, possibly nested, from names to floating-point arrays. They are overwritten with rank 0's
            values, and keep their dtypes. Jax arrays are immutable, so continue from `start` instead.
        sync_every: The number of steps per round, H in the paper. 'auto' takes the shortest round that the link and the
            CPU can hide, and adapts to them. Default: 100.
        outer_lr: The learning rate of the outer optimizer, SGD with Nesterov momentum. Default: None, which means 1.
            With a merge other than "scaled", it means DiLoCo's 0.7 if `outer_momentum` is given and is not 0.
        outer_momentum: The momentum of the outer optimizer. Default: None, which leaves it to `auto_scale` if that is
            on, and otherwise means 0. There are two exceptions with a merge other than "scaled", a fixed `sync_every`
            and no error feedback. With `outer_lr`, it is 0.9 in rounds of at least 50 steps. Without `outer_lr`, it
            warms up to 0.5 over 16 rounds, if they have at least 30 steps.
        outer_merge: How the servers merge the pseudo-gradients. 'scaled' flattens the singular values of their mean and
            lengthens it, the more workers a round has. 'spectral' takes the square roots of the singular values and
            keeps about the norm; 'mean' is the plain mean. Default: 'scaled', or 'mean' if `outer_lr` or
            `outer_momentum` is given or the codec uses error feedback.
        auto_scale: True scales the job to its machines. The servers add outer momentum, and the script has to apply the
            factors of `scaling` to its Adam. 'diversity' means True. Default: False.
        compression_params: The codec of the pseudo-gradients and its parameters, as a mapping such as
            `{'type': 'qsgd', 'bits': 4}` or as text. None sends full precision. Default: `{'type': 'auto'}`, two bits
            per element in both directions, or four for a small model.
        delay: The number of steps between starting a round and applying its result; less than `sync_every`. 'auto'
            follows the measured duration of the rounds, up to a third of `sync_every`. Default: 0, or 'auto' with
            `sync_every='auto'`, which allows only these two.
        fragments: The number of groups of arrays that synchronize in turn, `sync_every / fragments` steps apart.
            Default: 1, which `delay='auto'` raises to 3 if the link is too slow to hide whole rounds.
        balance: Whether stragglers take fewer steps per round, so that no worker waits. `steps` then counts the fastest
            worker's steps. Ranks call `step` different numbers of times, so loop `while local.steps < total`. Default:
            False.
        round_deadline: Seconds, or a duration such as '2min'. That long after its first push, a round completes without
            the late workers. They catch up and skip steps, so loop `while local.steps < total`. Default: None, which
            waits for all workers.
        outlier_factor: With three or more workers, a round leaves out a pseudo-gradient that is not finite, or whose
            norm is this many times the median. That worker continues from the global weights, and its `times_left_out`
            rises. With None, no worker is left out. Default: 30.
        cpu_offload: True copies PyTorch weights from a GPU to the host in each round, and takes no device memory.
            Otherwise rounds run on the GPU if twice the weights, with a `delay` three times, fit into half of its free
            memory. Workers may differ in this. Default: False.
        run_name: A name that distinguishes a script's training runs, such as the folds of a cross-validation. A script
            that skips its finished runs can then resume a later one. Default: None.

    Raises:
        ConfigError: The store is asynchronous or a gossip store, or its previous `LocalSteps` lacks `finish`.
        ParameterError: A parameter is out of range, or a codec with error feedback is combined with momentum or a merge
            other than the mean.
        NotSupportedError: Compression is requested on the store 'local', which has none. Use 'device'.
        ArrayError: An array is read-only or not floating-point.
        MismatchError: The workers' settings differ, or the job's checkpoint belongs to a later training run. Nothing
            has changed.

    Example:
        # gradkv launch -n 2 -- python example.py
        import numpy as np
        import kvstore

        kv = kvstore.create("dist_sync")
        local = kvstore.LocalSteps(kv, {"w": np.zeros(4, np.float32)}, sync_every=10)
        weights = local.start
        while local.steps < 25:
            weights["w"] -= 0.1 * (weights["w"] - kv.rank)  # any inner optimizer; never reset it
            weights = local.step(weights)  # every 10th call synchronizes
        print(local.finish(weights))  # the same on both ranks
    """

    kvstore: KVStore
    """The store."""
    start: Mapping[Any, Any] = _of_engine("start")
    """The arrays with rank 0's values: `arrays` itself, or new ones where they are immutable."""
    catch_ups: int = _of_engine("catch_ups")
    """How often this worker has caught up, after it joined a running job or was late."""
    frozen: Container[Key] = _of_engine("frozen")
    """The names of arrays that are no longer trained. The outer momentum does not move them."""
    times_left_out: int = _of_engine("times_left_out")
    """How often this worker was faulty and continued from the global weights. When it rises, reset the state of the
    inner optimizer."""
    recovery: str = _of_engine("recovery")
    """The text that ends the warning about being left out. A script that repairs the state may say so here."""

    def __init__(
        self,
        kv: KVStore,
        arrays: Mapping[Any, Any],
        sync_every: Interval | None = None,
        *,
        outer_lr: float | None = None,
        outer_momentum: float | None = None,
        outer_merge: Merge | None = None,
        auto_scale: AutoScaleSetting = None,
        compression_params: Mapping[str, Any] | str | None = AUTO,
        delay: Delay | None = None,
        fragments: int | None = None,
        balance: bool = False,
        round_deadline: float | str | timedelta | None = None,
        outlier_factor: float | None = OUTLIER_FACTOR,
        cpu_offload: bool = False,
        run_name: str | None = None,
    ) -> None:
        """Validate the settings and create the `Engine`, which configures the store and broadcasts the weights.

        All ranks must call this, and it blocks for them. The class's docstring describes the arguments.
        """
        # `locals()` holds the arguments, from which the settings are picked by name.
        settings = Settings.parse(settings_among(locals()), Interface.ARRAYS)
        vars(self)["kvstore"] = kv  # `FixedSettings` would refuse a plain assignment.
        # Only a binding can apply `auto_scale` to the inner optimizer without the script's help.
        self._engine = Engine(kv, arrays, replace(settings, auto_scale=settings.auto_scale or False))

        self._same_batches = SameBatchCheck(kv)
        if kv.num_slots > 1:
            self._engine.run.attach(self._same_batches)

    def step(self, arrays: Mapping[Any, Any]) -> Mapping[Any, Any]:
        """Count one step of the inner optimizer, and synchronize the workers if a round is due.

        Call it after each step.

        Args:
            arrays: The current values, with the initial names, shapes and dtypes.

        Returns:
            The values to continue from. These are `arrays` itself, updated in place after a round. Immutable arrays are
            replaced by new ones.

        Raises:
            ParameterError: The names have changed. The call does not count as a step.
            ArrayError: A shape or dtype has changed. The call does not count as a step.
            ConfigError: A newer `LocalSteps` uses this store, workers train on the same batches, or the script may
                have sharded its data over an elastic job's vacant slots (see `KVStore.num_workers`).
            NonFiniteError: A rank's weights contain NaN or infinity, and the round cannot do without it (see
                `outlier_factor`). All ranks raise it in the same step.
            KVStoreError: A worker was lost or timed out.

        After the last two, no value has changed. Training may continue after them or after Ctrl-C, and the call counts
        as a step.
        """
        self._engine.note_training()
        self._same_batches.after_update(arrays)
        arrays, _ = self._engine.step(arrays)
        self._same_batches.check()
        self._same_batches.before_update(arrays)
        return arrays

    def finish(self, arrays: Mapping[Any, Any]) -> Mapping[Any, Any]:
        """Synchronize all workers with a final, shorter round. Every rank must call it after the same step.

        It does nothing if they already have the same weights. Training may continue, with rounds at the usual steps.
        With `balance`, `steps` first advances to the next round. Updates that no `step` has followed are merged too.

        A process that exits without this call, or a final `state_dict`, has the exit status 1.

        Args:
            arrays: The current values, with the initial names, shapes and dtypes.

        Returns:
            The global weights, in `arrays` itself. Immutable arrays are replaced by new ones.

        Raises:
            ParameterError: The names have changed.
            ArrayError: A shape or dtype has changed.
            ConfigError: A newer `LocalSteps` uses this store, or workers train on the same batches.
            NonFiniteError: A rank's weights contain NaN or infinity, and the round cannot do without it.
            KVStoreError: A worker was lost or timed out.
        """
        if self._engine.run.has_uncounted_update(arrays):
            arrays = self.step(arrays)
        arrays = self._engine.finish(arrays)
        self._same_batches.check()
        return arrays

    def restart(self, arrays: Mapping[Any, Any], steps: int = 0) -> Mapping[Any, Any]:
        """Begin a new run from rank 0's arrays, with a new outer optimizer. Every rank must call it.

        Args:
            arrays: A mapping, possibly nested, from names to the floating-point arrays to train.
            steps: The step count at which the run begins. Default: 0.

        Returns:
            Rank 0's values, in `arrays` itself. Immutable arrays are replaced by new ones.

        Raises:
            ParameterError: `steps` is not an integer >= 0.
            ArrayError: An array is read-only or not floating-point.
            MismatchError: The workers' settings differ.
        """
        return self._engine.restart(arrays, convert_value(steps, Count, "steps", "LocalSteps.restart"))

    @property
    def steps(self) -> int:
        """The step count. A joiner and a resumed job do not begin at 0, so train `while local.steps < total`."""
        return self._engine.run.schedule.steps

    @steps.setter
    def steps(self, steps: int) -> None:
        """Set this worker's step count, without any communication."""
        self._engine.run.schedule.move_to(steps)

    @property
    def sync_every(self) -> int:
        """The number of steps in the current round. With 'auto' it changes, on all ranks in the same step."""
        return self._engine.run.schedule.length

    @property
    def scaling(self) -> Scaling:
        """The factors of `auto_scale` for the next step. Without `auto_scale`, they change nothing."""
        return self._engine.run.schedule.scaling

    @property
    def max_delay(self) -> int:
        """The largest `delay` that the current round allows, in steps."""
        return self._engine.run.schedule.max_delay

    @property
    def delay(self) -> int:
        """The steps from the start of a round to its result. With 'auto' it changes, on all ranks in the same step."""
        return self._engine.run.schedule.delay_at(self.steps)

    @delay.setter
    def delay(self, steps: int) -> None:
        """Use a fixed delay of `steps` from now on. A delay that the rounds do not allow raises `ParameterError`."""
        self._engine.run.schedule.set_delay(steps)

    @property
    def round_deadline(self) -> float | None:
        """The seconds for which this worker's next rounds stay open, or None."""
        return self._engine.run.schedule.config.settings.round_deadline

    @round_deadline.setter
    def round_deadline(self, duration: float | str | timedelta | None) -> None:
        """Validate `duration`, and use it as the deadline of this worker's next rounds."""
        schedule = self._engine.run.schedule
        schedule.reconfigure(settings=schedule.config.settings.with_setting("round_deadline", duration))

    @property
    def syncs_next(self) -> bool:
        """Whether the next call of `step` sends weights or writes them."""
        return self._engine.run.syncs_next

    @property
    def writes_next(self) -> bool:
        """Whether the next call of `step` may write the weights. One that only begins a delayed round does not."""
        return self._engine.run.writes_next

    def attach(self, rider: Piggyback) -> None:
        """Send a small table of integers or booleans with every round, which the servers sum.

        Every rank must call it at the same point, before its first step.

        Args:
            rider: The `Piggyback` that holds this worker's table and receives the sum.

        Raises:
            ConfigError: A piggyback of this name is already attached, or training has begun.
        """
        self._engine.run.attach(rider)

    def set_weights(self, arrays: Mapping[Any, Any]) -> None:
        """Continue from weights that were loaded or reinitialized. Call it before the next update modifies them.

        The change is not compressed, averaged or scaled by the outer optimizer, whose momentum for these arrays is
        reset. All workers get rank 0's values in the next round, whether or not they make the same call.

        Args:
            arrays: All of the arrays, or only those that changed, by name.

        Raises:
            ParameterError: A name is unknown.
            ArrayError: A shape or dtype has changed.
        """
        self._engine.run.set_weights(arrays)

    def rebind(self, arrays: Mapping[Any, Any]) -> Mapping[Any, Any]:
        """Train a different set of arrays from now on. Every rank must call it with the same names, at the same step.

        New arrays, and those with a different shape or dtype, get rank 0's values. The others are not affected.

        Args:
            arrays: A mapping, possibly nested, from names to all floating-point arrays to train.

        Returns:
            The values to continue from, in `arrays` itself. Immutable arrays are replaced by new ones.

        Raises:
            ArrayError: A new array is read-only or not floating-point, or differs from rank 0's in shape.
        """
        return self._engine.run.rebind(arrays)

    def state_dict(self) -> dict[str, Any]:
        """Return this worker's state, for `load_state_dict`.

        It waits for a round in flight, which may be aborted. `kv.save(path)` saves the model and the outer momentum on
        the servers. With both, and the worker's own arrays and inner optimizer, training resumes at this step. Training
        is not reproducible with `balance` or an "auto" `sync_every` or `delay`, which depend on timing.

        Returns:
            A dictionary with the step count and, if a round is in flight, the values that this worker sent.

        Example:
            import numpy as np
            import kvstore

            kv = kvstore.create("device")
            weights = {"w": np.zeros(4, np.float32)}
            local = kvstore.LocalSteps(kv, weights, sync_every=10)
            local.step(weights)
            state, own = local.state_dict(), weights["w"].copy()
            kv.save("global.ckpt")

            kv.load("global.ckpt")  # to resume, keep this order
            local.load_state_dict(state)
            weights["w"][:] = own
            print(local.steps)  # 1
        """
        return self._engine.run.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume from a saved state. Call `kv.load(path)` before it, and restore the worker's own arrays after it.

        Without `kv.load`, all workers continue from rank 0's arrays, and the outer momentum is reset.

        Args:
            state: This worker's result of `state_dict`.

        Raises:
            ParameterError: `state` is not a result of `state_dict`.
        """
        self._engine.run.load_state_dict(state)
