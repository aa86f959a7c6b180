"""TEMPORARY: import `record_round` and `steps_after` from `step_count`."""

from kvstore.local_steps.step_count import record_round as note_round  # TEMPORARY
from kvstore.local_steps.step_count import steps_after

__all__ = ["note_round", "steps_after"]
