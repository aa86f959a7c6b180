"""Records the calls of Python functions in this thread."""

import gc
import sys
import threading
from contextlib import contextmanager

_LOCK = threading.Lock()
_collector_was_enabled = []
"""An entry for each recording in progress, in any thread."""


class Calls(list):
    """The file and the function name of each call."""

    def within(self, part_of_path):
        return [name for file, name in self if part_of_path in file]

    def searches(self):
        """Return the calls in compat/discovery.py, except the idle global hooks that earlier tests have left."""
        idle = ("before_step", "after_step", "_active_hooks", "<listcomp>", "note")
        return [name for name in self.within("compat/discovery.py") if name not in idle]

    def include(self, function_name):
        return any(name == function_name for _, name in self)


@contextmanager
def _without_garbage_collection():
    """In Python 3.11.2, any thread's collection can crash while a profiled generator runs (CPython's gh-101975)."""
    with _LOCK:
        _collector_was_enabled.append(gc.isenabled())
        gc.disable()
    try:
        yield
    finally:
        with _LOCK:
            if _collector_was_enabled.pop():  # only the first entry can be true, and it goes last
                gc.enable()


@contextmanager
def recorded_calls():
    calls = Calls()

    def record(frame, event, argument):
        if event == "call":
            calls.append((frame.f_code.co_filename, frame.f_code.co_name))

    earlier = sys.getprofile()
    with _without_garbage_collection():
        sys.setprofile(record)
        try:
            yield calls
        finally:
            sys.setprofile(earlier)
