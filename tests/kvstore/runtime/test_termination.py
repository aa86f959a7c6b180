"""SIGTERM in real processes: who saves, who dies, and when."""

import signal
import subprocess
import sys
from unittest.mock import Mock

import pytest

from kvstore.runtime import data_loaders

pytestmark = pytest.mark.slow

START = """
import os, signal, sys, threading
from kvstore.runtime import termination

termination.LOOK_EVERY = 0.05
saving, may_end = threading.Event(), threading.Event()

def save(stop):
    saving.set()
    may_end.wait()
    print("saved", flush=True)

def terminate():
    os.kill(os.getpid(), signal.SIGTERM)
"""
KILLED = -signal.SIGTERM
CASES = {
    "it saves once and dies, however often the signal comes": (
        "termination.SigtermWatch(save); terminate(); saving.wait(); terminate(); may_end.set(); "
        "threading.Event().wait()",
        KILLED, "saved\n",
    ),
    "the end of the program waits": (
        "termination.SigtermWatch(save); terminate(); threading.Timer(0.1, may_end.set).start()", KILLED, "saved\n",
    ),
    "an error after the signal is not printed": (
        "termination.SigtermWatch(save); may_end.set(); terminate(); raise ConnectionError", KILLED, "saved\n",
    ),
    "the main thread never runs the handler": (
        """
import ctypes
termination.SigtermWatch(save); may_end.set()
libc, mutex = ctypes.CDLL(None), ctypes.create_string_buffer(128)
libc.pthread_mutex_lock(mutex)
threading.Timer(0.3, terminate).start()
libc.pthread_mutex_lock(mutex)
""",
        KILLED, "saved\n",
    ),
    "an earlier handler decides": (
        """
signal.signal(signal.SIGTERM, lambda *_: may_end.set())
watch = termination.SigtermWatch(save); terminate(); saving.wait(); watch.close(); print("goes on")
""",
        0, "saved\ngoes on\n",
    ),
    "a later handler decides, also if it calls ours": (
        """
watch = termination.SigtermWatch(save)
ours = signal.signal(signal.SIGTERM, lambda *arguments: (ours(*arguments), may_end.set()))
terminate(); saving.wait(); watch.close(); print("goes on", signal.getsignal(signal.SIGTERM) != signal.SIG_DFL)
""",
        0, "saved\ngoes on True\n",
    ),
    "close restores the default": (
        "termination.SigtermWatch(save).close(); print(signal.getsignal(15).name, signal.set_wakeup_fd(-1))",
        0, "SIG_DFL -1\n",
    ),
    "it dies even if the save fails": (
        """
import logging; logging.basicConfig(stream=sys.stdout, format="%(message)s")
termination.SigtermWatch(lambda stop: 1 / 0); terminate(); threading.Event().wait()
""",
        KILLED, "no checkpoint was written on SIGTERM: division by zero\n",
    ),
    "an event loop keeps its descriptor, and our handler is fatal if it is put back after close": (
        """
_, wakeup = os.pipe(); os.set_blocking(wakeup, False); signal.set_wakeup_fd(wakeup)
watch = termination.SigtermWatch(save); ours = signal.signal(signal.SIGTERM, lambda *_: None); watch.close()
print(signal.set_wakeup_fd(-1) == wakeup, flush=True); signal.signal(signal.SIGTERM, ours); terminate()
""",
        KILLED, "True\n",
    ),
    "a forked child dies at once, and alone": (
        """
import warnings; warnings.simplefilter("ignore")
watch = termination.SigtermWatch(save); may_end.set()
if not (child := os.fork()):
    terminate(); threading.Event().wait()
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])); watch.close()
""",
        0, f"{KILLED}\n",
    ),
    "a loader's worker outlives the signal until its parent exits, and its own children do not": (
        """
import multiprocessing, subprocess, types, warnings; warnings.simplefilter("ignore")
from kvstore.runtime import data_loaders
torch = sys.modules[data_loaders.LOADER_SIGNALS] = types.SimpleNamespace(_set_worker_signal_handlers=lambda: None)
termination.SIGTERM_GRACE_SECONDS = 100
ours, theirs = multiprocessing.Pipe()

def load():
    torch._set_worker_signal_handlers(); terminate()
    decoder = subprocess.Popen(["sleep", "10"]); decoder.terminate()
    if not (child := os.fork()):
        threading.Event().wait(10); os._exit(0)
    os.kill(child, signal.SIGTERM)
    theirs.send([decoder.wait(), os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])]); threading.Event().wait(100)

termination.SigtermWatch(save)
multiprocessing.get_context("fork").Process(target=load, daemon=True).start(); theirs.close(); print(*ours.recv())
""",
        0, f"{KILLED} {KILLED}\n",
    ),
}  # fmt: skip


@pytest.mark.parametrize(("program", "code", "output"), CASES.values(), ids=CASES)
def test_sigterm(program, code, output):
    done = subprocess.run([sys.executable, "-c", START + program], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout, done.stderr) == (code, output, "")


def test_other_signals_do_not_end_a_loaders_worker(monkeypatch):
    system = Mock(read=Mock(side_effect=[bytes([signal.SIGALRM]), bytes([signal.SIGTERM])]))
    monkeypatch.setattr(data_loaders, "os", system)
    data_loaders._end_after_sigterm(0, system.has_ended, 0.0)
    assert [name for name, *_ in system.mock_calls] == ["read", "read", "has_ended", "_exit"]
