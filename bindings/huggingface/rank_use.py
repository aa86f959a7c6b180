"""Tells whether code computes with the rank or the number of processes, from the names in its bytecode.

Such code may take its own part out of a gathered tensor, or divide a sum by the world size. It would silently train
something else if the gather covered only one replica. A false positive costs only speed, and gets a warning.
"""

from __future__ import annotations

import dis
import inspect
import re
import traceback
from collections.abc import Iterator
from functools import cache
from itertools import takewhile
from types import CodeType, FrameType
from typing import Any

_NAMES = re.compile(r"(^|_)(rank|process_index|world_size|num_processes)$", re.IGNORECASE)
_LIBRARIES = {"torch", "transformers", "accelerate", "peft", "kvstore"}
"""Their code is not judged: within a training step, it computes nothing from the accelerator's gathers."""


def method_uses_rank(kind: type, method: str) -> bool:
    """Whether a method of a class does, or any method or global function that it names, directly or not."""
    pending: list[Any] = [vars(base)[method] for base in kind.__mro__ if method in vars(base)]
    seen = set()
    while pending:
        member = pending.pop()
        function = inspect.unwrap(getattr(member, "fget", member))
        if not inspect.isfunction(function) or function in seen:
            continue
        seen.add(function)
        judged = not _is_library(function.__module__)
        for code in _with_nested(function.__code__):
            if judged and _uses_rank(code):
                return True
            scopes = [*map(vars, kind.__mro__), function.__globals__ if judged else {}]
            found = [scope.get(name) for scope in scopes for name in code.co_names]
            pending += [one for one in found if inspect.isfunction(one) or isinstance(one, property | staticmethod)]
    return False


def callers_use_rank(outermost: FrameType | None) -> bool:
    """Whether a function on the call stack does, below the frame `outermost`."""
    frames = takewhile(lambda frame: frame is not outermost, (frame for frame, _ in traceback.walk_stack(None)))
    return any(not _is_library(frame.f_globals.get("__name__")) and _uses_rank(frame.f_code) for frame in frames)


def _is_library(module: str | None) -> bool:
    return (module or "").partition(".")[0] in _LIBRARIES


def _with_nested(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _with_nested(constant)


@cache
def _uses_rank(code: CodeType) -> bool:
    """Two uses do not count: a comparison with a constant, and the loss scale of `average_tokens_across_devices`."""
    instructions = list(dis.get_instructions(code))
    for index, one in enumerate(instructions):
        if one.opname.startswith(("LOAD_ATTR", "LOAD_METHOD", "LOAD_GLOBAL", "LOAD_DEREF")) and _NAMES.search(
            one.argval
        ):
            following = [later.opname for later in instructions[index + 1 : index + 3]]
            compared = following in (["LOAD_CONST", "COMPARE_OP"], ["LOAD_SMALL_INT", "COMPARE_OP"])
            scales_loss = one.argval == "num_processes" and "average_tokens_across_devices" in code.co_names
            if not (compared or scales_loss):
                return True
    return False
