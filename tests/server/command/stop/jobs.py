"""The workers of jobs that are told to stop. They talk to the test through files in the folder `HERE`."""

import os
import time
from contextlib import suppress

import psutil

PRELUDE = """
import os, pathlib, signal, time
import numpy as np, psutil
import kvstore

here = pathlib.Path(os.environ["HERE"])

def until(condition):
    deadline = time.monotonic() + 100
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)

def tell(name, text=""):
    (here / f"writing-{kv.rank}").write_text(str(text))
    (here / f"writing-{kv.rank}").rename(here / f"{name}-{kv.rank}")
"""

# It needs the scheduler and the servers after the signal. Worker 1 still needs them after worker 0 has died.
WITH_HANDLER = f"""{PRELUDE}
def has_died(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True

caught = []
for number in (signal.SIGTERM, signal.SIGHUP):
    signal.signal(number, lambda *_: caught.append(True))
signal.signal(signal.SIGUSR1, lambda *_: None)
with kvstore.create("dist_sync") as kv:
    kv.set_optimizer("sgd", learning_rate=1.0)
    value = np.zeros(1000, np.float32)
    kv.broadcast("w", value, out=value)
    kv.pushpull("w", np.ones(1000, np.float32), out=value)
    tell("ready", os.getpid())
    until(lambda: caught)
    tell("caught")
    until((here / "go").exists)
    kv.pushpull("w", np.ones(1000, np.float32), out=value)
    kv.save(here / "saved")
    if kv.rank == 1:
        until(lambda: has_died(int((here / "ready-0").read_text())))
        watched_until = time.monotonic() + 0.5  # a supervisor looks at its parent every 0.1 s
        while time.monotonic() < watched_until:
            kv.pull("w", out=value)
    tell("saved", value[0])
if kv.rank == 0:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.raise_signal(signal.SIGTERM)
"""

# Every step adds 1, so the weights count the steps. It pauses in its fourth round, and ends at once if it has resumed.
WITHOUT_HANDLER = f"""{PRELUDE}
with kvstore.create("dist_sync") as kv:
    weights = {{"w": np.zeros(1000, np.float32)}}
    local = kvstore.LocalSteps(kv, weights, sync_every=3, compression_params=None, outer_lr=1.0, outer_momentum=0.0)
    if local.steps:
        tell("resumed", [local.steps, float(weights["w"][0])])
        local.state_dict()  # it may exit without `finish` once it has taken its state
    else:
        for _ in range(10):
            weights["w"] += 1
            local.step(weights)
        kv.barrier()
        tell("ready", os.getpid())
        until(lambda: False)
"""


def checkpoints_on_stop_only(here):
    return {"KVSTORE_CHECKPOINT_DIR": str(here / "checkpoints"), "KVSTORE_CHECKPOINT_EVERY": "1000"}


def until(condition, seconds=100):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def told(here, name, seconds=100):
    """Wait for this message of both workers, and return its texts."""
    files = [here / f"{name}-{rank}" for rank in range(2)]
    until(lambda: all(file.exists() for file in files), seconds)
    return [file.read_text() for file in files]


def processes_of(here, word=""):
    """The living processes that were started with this folder and have `word` in their command, by rising pid."""
    found = []
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            is_ours = process.pid != os.getpid() and process.environ().get("HERE") == str(here)
            if is_ours and word in " ".join(process.cmdline()):
                found.append(process)
    return found


def send(processes, *numbers):
    for process in processes:
        for number in numbers:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)


def assert_resumes(here):
    """Workers `WITHOUT_HANDLER` have lost only the step after their last round."""
    assert told(here, "resumed") == ["[9, 9.0]"] * 2


def assert_saves(here):
    """Let workers `WITH_HANDLER` that have got the signal go on."""
    (here / "go").touch()
    assert told(here, "saved", seconds=30) == ["-4.0", "-4.0"]
    assert (here / "saved").exists()
