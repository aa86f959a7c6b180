"""Records the calls of Python functions in this thread."""

import sys
from contextlib import contextmanager


class Calls(list):
    """The file, the name and the depth of each call. Those that the recorded block makes itself have depth 0."""

    def within(self, part_of_path):
        return [name for file, name, _ in self if part_of_path in file]

    def searches(self):
        """Return the calls in compat/discovery.py, except the idle global hooks that earlier tests have left."""
        idle = ("before_step", "after_step", "_active_hooks", "<listcomp>", "note")
        return [name for name in self.within("compat/discovery.py") if name not in idle]

    def depths_of(self, function_name):
        return [depth for _, name, depth in self if name == function_name]


@contextmanager
def recorded_calls():
    calls = Calls()
    block = sys._getframe(2)  # beyond `contextmanager`

    def record(frame, event, argument):
        if event != "call":
            return
        depth, caller = 0, frame.f_back
        while caller is not None and caller is not block:
            depth, caller = depth + 1, caller.f_back
        calls.append((frame.f_code.co_filename, frame.f_code.co_name, depth))

    earlier = sys.getprofile()
    sys.setprofile(record)
    try:
        yield calls
    finally:
        sys.setprofile(earlier)
