"""`Piggybacks`: the small tables that the first fragment's rounds carry, and the order in which their owners act."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from kvstore.local_steps.timing.schedule import Schedule
from kvstore.piggyback import Piggyback, define_all
from kvstore.shared_types import Key
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray


class Piggybacks:
    """The schedule's tables and the attached piggybacks of one training run. Iterating yields all of them.

    After a round, the schedule acts first. So the attached piggybacks see the next round's length and steps. They
    do not depend on each other. Only the ledger of shared data changes the schedule: near the job's end, it undoes a
    change of the steps or the parts.
    """

    def __init__(self, kv: KVStore, schedule: Schedule) -> None:
        """Create the keys of the schedule's tables, and start the schedule from their values. All ranks must call this.

        The values are those of a new job, of its checkpoint, or for a joiner those of the job's last round.
        """
        self._kv = kv
        self._schedule = schedule
        self._of_schedule: list[Piggyback] = []
        self._attached: list[Piggyback] = []
        self._loaded: Mapping[str, object] = {}
        """The states from the last `load_states`, for piggybacks that are attached after it."""

        self.define_schedule_tables()
        schedule.after_round(with_speeds=False)

    def __iter__(self) -> Iterator[Piggyback]:
        return iter([*self._of_schedule, *self._attached])

    def define_schedule_tables(self) -> None:
        """Create the keys of the tables that the schedule needs and does not have yet. All ranks must call this."""
        needed = self._schedule.piggybacks
        define_all(self._kv, [table for table in needed if table not in self._of_schedule])
        self._of_schedule = needed

    def attach(self, *piggybacks: Piggyback) -> None:
        """Create these piggybacks' keys, and send them with every round. All ranks must call this.

        A piggyback gets the job's current table, if the job has completed rounds. Otherwise, if the run has resumed at
        a later step, it gets its state from the last `load_states`.
        """
        define_all(self._kv, piggybacks)
        for piggyback in piggybacks:
            self._attached.append(piggyback)
            if piggyback.table.any():  # The job has completed rounds before this worker joined.
                piggyback.after_round()
            elif self._schedule.steps > 0:
                piggyback.load_state(self._loaded.get(piggyback.name))

    def before_round(self) -> dict[Key, NDArray]:
        """Return this worker's tables for the round that begins, by key.

        They are copies, since their owners may change them while the round is in flight.
        """
        self._schedule.before_round()
        return {piggyback.key: piggyback.before_round().copy() for piggyback in self}

    def after_round(self) -> dict[str, str]:
        """Let the schedule and then each piggyback act on the result, and return their entries for checkpoints."""
        self._schedule.after_round()

        # Checkpoints hold the agreement as the round has decided it, before the ledger can undo a part of it.
        user_state = self._schedule.auto.user_state()
        for piggyback in self._attached:
            piggyback.after_round()
            user_state.update(piggyback.user_state())
        return user_state

    def after_abort(self) -> None:
        """Tell the piggybacks that the round was aborted on all ranks."""
        for piggyback in self._attached:
            piggyback.after_abort()

    def after_reset(self) -> None:
        """Tell the schedule and the piggybacks that the worker has discarded its steps since its last counted round."""
        self._schedule.meter.forget_steps()
        for piggyback in self._attached:
            piggyback.after_reset()

    def states(self, round_arrived: bool) -> dict[str, object]:
        """Return the states of the schedule and the piggybacks by name, for `state_dict`. None is left out.

        `round_arrived` says that the tables hold a round's result, for which `after_round` is about to be called.
        """
        schedule = self._schedule
        states = {schedule.tables.rows.name: schedule.auto.state_after(schedule.result()) if round_arrived else None}
        of_attached = {piggyback.name: piggyback.state(round_arrived) for piggyback in self._attached}
        return {name: state for name, state in (states | of_attached).items() if state is not None}

    def load_states(self, states: Mapping[str, object]) -> None:
        """Restore the schedule and the piggybacks from a result of `states`."""
        self._loaded = states
        saved = states.get(self._schedule.tables.rows.name)
        self._schedule.auto.load_state(saved if isinstance(saved, str) else None)
        for piggyback in self._attached:
            piggyback.load_state(states.get(piggyback.name))
