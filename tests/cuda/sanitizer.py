"""Runs PyTorch's stream sanitizer in all threads of a process, and collects the races that it finds.

It sees operators on device tensors. It does not see NCCL's own streams, the host's use of pinned memory, or freed
memory that another stream reuses.
"""

import threading
import traceback
from collections import defaultdict
from functools import cache, partial
from itertools import islice
from types import SimpleNamespace
from typing import NamedTuple
from weakref import WeakSet

import torch
from torch.cuda import _sanitizer
from torch.distributed._functional_collectives import AsyncCollectiveTensor
from torch.distributed.tensor import DTensor
from torch.utils._python_dispatch import TorchDispatchMode

from tests.cuda.threads import keep_alive


class Race(NamedTuple):
    thread: str
    """That of the later access."""
    report: str


class Sanitizer:
    """Create one for each process, before any thread starts. It runs until the process ends."""

    def __init__(self):
        self._races = []
        self._covered = WeakSet([threading.current_thread()])
        self._lock = threading.RLock()  # PyTorch's handler expects a single thread
        self._checker = _sanitizer.EventHandler()
        self._checker.syncs = _Synchronizations()
        self._checker._handle_memory_allocation = partial(
            self._checker.tensors_accessed.create_tensor, stack_trace=None
        )
        _sanitizer.traceback = SimpleNamespace(StackSummary=_Stack, walk_stack=traceback.walk_stack)
        torch._C._activate_gpu_trace()
        for name, member in vars(torch.cuda._gpu_trace).items():
            if name.endswith("Callbacks"):  # importing `_sanitizer` has registered a second handler, which nobody reads
                member.callback_list.clear()
        for name in dir(torch.cuda._gpu_trace):
            # A stream becomes known at its first use. PyTorch creates over a hundred, and each slows every wait down.
            if name.startswith("register_callback_for_") and not name.endswith("stream_creation"):
                handle = getattr(self._checker, name.replace("register_callback_for", "_handle"))
                getattr(torch.cuda._gpu_trace, name)(self._locked(handle))
        self._cover_new_threads()
        _Mode(self).__enter__()  # autograd's threads inherit it

    def take_races(self):
        """Return those since the last call."""
        races, self._races = self._races, []
        return races

    def uncovered_threads(self):
        """Python knows a thread that it has not started, such as autograd's, as a dummy."""
        others = set(threading.enumerate()).difference(self._covered)
        return [thread.name for thread in others if not thread.name.startswith("Dummy")]

    def check_launch(self, schema, read, written):
        stream = torch._C._cuda_getCurrentRawStream(torch.cuda.current_device())
        with self._lock:
            errors = self._checker._handle_kernel_launch(stream, read, written, set(), schema, defaultdict(list))
            self._races += [Race(threading.current_thread().name, str(error)) for error in errors]

    def _locked(self, handle):
        def locked(*handles):
            with self._lock:
                handle(*handles)

        return locked

    def _cover_new_threads(self):
        """A dispatch mode belongs to one thread."""
        start = threading.Thread.start

        def start_covered(thread):
            run = thread.run

            def run_covered():
                del thread.run  # a cycle, which would keep the thread's objects alive
                with _Mode(self):
                    run()

            thread.run = run_covered
            self._covered.add(thread)
            start(thread)

        threading.Thread.start = start_covered


class _Synchronizations(_sanitizer.StreamSynchronizations):
    """Every stream follows the launches that the host has waited for.

    PyTorch's class copies them to all streams at each wait, which takes long. This one looks them up.
    """

    def is_ordered_after(self, current_stream, seq_num, other_stream):
        has_waited = super().is_ordered_after(current_stream, seq_num, other_stream)
        return has_waited or seq_num <= self.host_sync_state[other_stream]

    def all_streams_wait_for_event(self, event):
        self._ensure_event_exists(event)
        self._state_wait_for_other(self.host_sync_state, self.recorded_sync_states[event])

    def all_streams_wait_for_stream(self, stream):
        self._ensure_stream_exists(stream)
        self._state_wait_for_other(self.host_sync_state, self.current_sync_states[stream])

    def _state_wait_for_other(self, state, other):
        state.update({stream: last for stream, last in other.items() if last > state.get(stream, -1)})


class _Mode(TorchDispatchMode):
    """Takes the place of PyTorch's own mode, which raises at a race and so would leave the other ranks waiting."""

    def __init__(self, sanitizer):
        super().__init__()
        self._sanitizer = sanitizer

    @classmethod
    def _should_skip_dynamo(cls):
        return False  # nothing is compiled, so save the wrapper's time

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        keep_alive(operator)
        kwargs = kwargs or {}
        if DTensor in types or AsyncCollectiveTensor in types:
            return NotImplemented  # they call the operator again, with the tensors that they wrap
        outputs = operator(*args, **kwargs)
        if not _reads_only_shapes(operator):
            self._check(operator, args, kwargs, outputs)
        return outputs

    def _check(self, operator, args, kwargs, outputs):
        read, written = set(), set(_storages(outputs))
        is_written = _is_written_by_name(operator)
        for name, value in (*zip(is_written, args, strict=False), *kwargs.items()):
            (written if is_written[name] else read).update(_storages(value))
        if read or written:
            self._sanitizer.check_launch(operator._schema, read - written, written)


@cache
def _is_written_by_name(operator):
    """For each argument, in their order."""
    return {argument.name: argument.is_write for argument in operator._schema.arguments}


@cache
def _reads_only_shapes(operator):
    name = operator.overloadpacket.__name__
    return operator.is_view or name in ("record_stream", "_unsafe_view") or "empty" in name


def _storages(value):
    """PyTorch's mode knows a tensor by its first element. It would miss a race of a bucket with a gradient in it."""
    if isinstance(value, (list, tuple)):
        for item in value:
            yield from _storages(item)
    elif type(value) in (torch.Tensor, torch.nn.Parameter) and value.is_cuda and value.numel():
        yield value.untyped_storage().data_ptr()


class _Stack(list):
    """A `StackSummary` that reads no source file until a race is reported. That would take most of the time."""

    @classmethod
    def extract(cls, frames, **_):
        return cls((frame.f_code.co_filename, line, frame.f_code.co_name, None) for frame, line in islice(frames, 16))

    def format(self):
        return traceback.format_list(self)
