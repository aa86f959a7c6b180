"""Drives the schedules of a simulated job as the engine does, with tables that are summed by hand."""

from dataclasses import replace
from types import SimpleNamespace

from kvstore.local_steps.run_config import RunConfig
from kvstore.local_steps.timing.schedule import Schedule


def new_schedule(settings, rank=0, slots=1, now=0.0, *, machines=None, **facts):
    """Return a schedule with these `facts` of `RunConfig`. It has `auto_scale` only if `machines` is given."""
    settings = replace(settings, auto_scale=machines is not None)
    return Schedule(RunConfig(settings=settings, slots=slots, **facts), rank, machines or 1, now)


def summed_reports(schedules):
    """Begin a round on these workers, and return the sum of each of their tables."""
    for schedule in schedules:
        schedule.before_round()
    return [sum(table.own for table in same) for same in zip(*(one.piggybacks for one in schedules), strict=True)]


def pulled_by(schedule):
    """Return the tables that this worker has last received, as a joiner would pull them."""
    return [piggyback.table for piggyback in schedule.piggybacks]


def deliver(schedule, tables):
    """Write `tables` as a pull does. The schedule does not act on them yet."""
    for piggyback, table in zip(schedule.piggybacks, tables, strict=True):
        piggyback.table[:] = table


def receive(schedule, tables):
    deliver(schedule, tables)
    schedule.after_round()


def initial_rows(schedule, checkpoint):
    """Return the table that starts a job, from a checkpoint with this text of its agreement."""
    store = SimpleNamespace(checkpoints=SimpleNamespace(library_state=SimpleNamespace(round_length=checkpoint)))
    return schedule.tables.rows.initial_table(store)
