"""A large checkpoint is in memory once, and is written less often."""

import threading
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

import kvstore
from kvstore.checkpoint.local_disk import LocalDisk
from kvstore.checkpoint.memory import ReusedMemory
from kvstore.checkpoint.periodic import latest_whole, worker_files_in
from kvstore.checkpoint.registry import Entry
from kvstore.distributed.checkpoint import copies, local_copy, own_files, periodic, stop
from kvstore.runtime.termination import SigtermState
from kvstore.values.dtypes import DTYPES
from tests.kvstore.conftest import wait_for_snapshot

pytestmark = pytest.mark.slow

OPTIMIZER, SAMPLER = "kept state 0", "kept state 1"


class Training:
    """Rounds of four steps. Both registered states consist of the step count."""

    def __init__(self, kv):
        self.kv, self.buffers, self.memory = kv, set(), ReusedMemory()
        self.local = kvstore.LocalSteps(kv, {"a": np.ones(10_000, np.float32)}, 4, delay=2)
        kv.checkpoints.register(OPTIMIZER, Entry("", False, Mock(), None, self.optimizer_state, lambda _: np.asarray))
        kv.checkpoints.register(SAMPLER, Entry("", False, Mock(), None, lambda: np.uint8([self.local.steps])))

    def optimizer_state(self):
        state = self.memory.take(1000)
        state[:] = self.local.steps
        self.buffers.add(state.ctypes.data)
        return state

    def until(self, steps, waits=True):
        while self.local.steps < steps:
            self.local.step(self.local.start)
            self.kv.checkpoints.steps.copy_again()
            if waits:
                wait_for_snapshot(self.kv)
        return self


@pytest.fixture
def start(make_job, tmp_path, monkeypatch):
    def start(every, large=1000):
        monkeypatch.setattr(copies, "LARGE_BYTES", large)
        for module in (stop, periodic):
            monkeypatch.setattr(module, "SIGTERM_GRACE_SECONDS", 0)
        return Training(make_job(1, checkpoint_dir=str(tmp_path), checkpoint_every=every).stores[0])

    return start


def saved(folder):
    """By round, the steps at which the optimizer and the sampler were last copied."""
    files = {file.round: file.read().registered for file in worker_files_in(folder)}
    return {number: (*set(file[OPTIMIZER].tolist()), file[SAMPLER][0]) for number, file in files.items()}


def test_one_buffer_serves_all_rounds_and_the_checkpoints_are_exact(start, tmp_path):
    assert len(start(every=2).until(21).buffers) == 1
    assert saved(tmp_path) == {2: (10, 10), 4: (18, 18)}


@pytest.mark.parametrize(("large", "step", "optimizer"), [(1000, 11, 10), (1000, 12, 12), (2000, 12, 10)])
def test_only_a_round_in_flight_gives_a_large_reserve_a_newer_optimizer(
    start, tmp_path, caplog, large, step, optimizer
):
    start(every=100, large=large).until(step).kv.checkpoints.on_stop.save(SigtermState())
    assert latest_whole(tmp_path).round == 2 and saved(tmp_path) == {2: (optimizer, 10)}
    assert ("moments of the next round" in caplog.text) == (optimizer > 10)


def test_the_optimizer_of_a_round_with_nan_is_not_saved_with_the_previous_round(start, tmp_path):
    training = start(every=100).until(11)
    training.local.start["a"][0] = np.nan
    with pytest.raises(kvstore.NonFiniteError):
        training.until(14)
    training.kv.checkpoints.on_stop.save(SigtermState())
    assert latest_whole(tmp_path).round == 2 and not saved(tmp_path)


def test_a_slow_disk_costs_no_second_buffer_and_gets_an_intact_state(start, tmp_path, monkeypatch):
    may_write, write = threading.Event(), own_files.write_checkpoint
    monkeypatch.setattr(own_files, "write_checkpoint", lambda *given: may_write.wait(30) and write(*given))
    training = start(every=2).until(19, waits=False)
    may_write.set()
    wait_for_snapshot(training.kv)
    assert len(training.until(27).buffers) == 1
    assert saved(tmp_path) == {2: (10, 10), 6: (26, 26)}


@pytest.mark.parametrize("has_room", [True, False])
def test_large_weights_for_a_takeover_wait_in_a_file_if_they_can(tmp_path, monkeypatch, has_room):
    monkeypatch.setenv("KVSTORE_STATE_DIR", str(tmp_path))
    monkeypatch.setattr(local_copy, "LARGE_BYTES", 0)
    if not has_room:
        monkeypatch.setattr("tempfile.TemporaryFile", Mock(side_effect=OSError("No space left")))
    disk = LocalDisk("saved", "0123abcd", [], None)
    copy = local_copy.LocalCopy(SimpleNamespace(optimizer=lambda: {"name": "sgd"}), "job", "", disk)
    copy.learn_optimizer()
    matrix = np.random.default_rng(0).standard_normal((1100, 1000), np.float32)
    expected = {"half": matrix[:3].astype(DTYPES["bfloat16"]), "none": matrix[:0], "transposed": matrix.T}
    weights = {key: np.copy(array) for key, array in expected.items()}
    part = copy.of(weights, {})
    assert isinstance(part.arrays[0]["value"], np.ndarray) != has_room
    for array in weights.values():
        array[:] = 0
    disk.write(7, 1, None, copy=part, pauses=0)
    found = disk.latest_copy().read().arrays
    assert all(np.array_equal(found[key]["value"], array) for key, array in expected.items())


@pytest.mark.parametrize(("size", "seconds"), [(0, 2), (1e7, 10), (3e8, 30), (8e9, 480), (1e11, 900)])
def test_the_interval_grows_with_the_size(start, size, seconds):
    writer = start(every=0).kv.checkpoints._writer
    writer._copied_bytes, writer._last_time = size, 0
    assert [writer._is_time(1, now, busy=False) for now in (seconds - 0.1, seconds + 0.1)] == [False, True]
