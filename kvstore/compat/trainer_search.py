"""Finds the Trainer of transformers on the call stack, for scripts that do not call `callback.attach(trainer)`.

Such scripts pass the callback to `Trainer(callbacks=...)` or `add_callback`. The Trainer's events give a callback
neither the Trainer nor the arguments of `train`.
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Iterator
from typing import Any


def find_trainer(state: Any) -> Any:
    """Search the call stack for the Trainer that has this `TrainerState`, and return it or None."""
    for variables in _trainer_frames(state):
        return variables["self"]
    return None


def find_train_arguments(state: Any) -> dict[str, Any]:
    """Search the call stack for the `resume_from_checkpoint` and `trial` of the Trainer that has this state.

    The innermost such method counts. One whose `resume_from_checkpoint` is True is skipped, since that names no
    directory.

    Returns them as a dictionary, which is empty if no running method of the Trainer has both.
    """
    for variables in _trainer_frames(state):
        if "resume_from_checkpoint" not in variables or "trial" not in variables:
            continue
        checkpoint = variables["resume_from_checkpoint"]
        if not checkpoint or isinstance(checkpoint, str | os.PathLike):  # True does not name the directory.
            return {"resume_from_checkpoint": checkpoint, "trial": variables["trial"]}
    return {}


def _trainer_frames(state: Any) -> Iterator[dict[str, Any]]:
    """Yield the local variables of the running methods of the Trainer that has this state, innermost first."""
    frame = inspect.currentframe()
    while frame is not None:
        # Look only into the frames of methods. A Trainer is recognized by `add_callback`, and by holding this state.
        if "self" in (*frame.f_code.co_varnames, *frame.f_code.co_cellvars):
            owner = frame.f_locals.get("self")
            if hasattr(type(owner), "add_callback") and getattr(owner, "__dict__", {}).get("state") is state:
                yield frame.f_locals
        frame = frame.f_back
