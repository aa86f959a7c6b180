"""Records the calls of Python functions in this thread."""

import sys
from contextlib import contextmanager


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
def recorded_calls():
    calls = Calls()

    def record(frame, event, argument):
        if event == "call":
            calls.append((frame.f_code.co_filename, frame.f_code.co_name))

    earlier = sys.getprofile()
    sys.setprofile(record)
    try:
        yield calls
    finally:
        sys.setprofile(earlier)
