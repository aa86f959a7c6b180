"""Names cost no checkpoint, however many and long they are, and even if they are not valid Unicode."""

import os

import numpy as np
import pytest

import kvstore
from kvstore.checkpoint.format import Checkpoint, write_checkpoint
from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import CheckpointError, ParameterError
from kvstore.shared_types import Limits
from tests.kvstore.conftest import wait_for_snapshot

UNDECODABLE = os.fsdecode(b"caf\xe9")
ONE = np.ones(1, np.float32)


@pytest.mark.slow
def test_names_that_do_not_fit_a_header(make_job, tmp_path):
    values = {str(number).ljust(2000, "_"): ONE for number in range(2200)}
    assert sum(map(len, values)) > Limits.header

    def work(kv):
        kv.set_optimizer("sgd", learning_rate=1)
        kv.broadcast(values)
        kv.pushpull(values)
        kv.save(tmp_path / "saved")
        kv.pushpull(values)
        wait_for_snapshot(kv)
        kv.load(tmp_path / "saved")
        return {value.item() for value in kv.pull(list(values))}

    assert make_job(2, checkpoint_dir=str(tmp_path), checkpoint_every=1).parallel(work) == [{-1}] * 2
    saved = latest_whole(tmp_path).read().arrays
    assert {key: arrays["value"].item() for key, arrays in saved.items()} == dict.fromkeys(values, -1)


def test_a_file_that_no_reader_would_accept_is_not_written(tmp_path, monkeypatch):
    monkeypatch.setattr("kvstore.checkpoint.format.MAX_HEADER", 1000)
    with pytest.raises(CheckpointError, match="use shorter key names"):
        write_checkpoint(tmp_path / "file", Checkpoint({"w" * 1000: {"value": ONE}}))
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    "call",
    [
        lambda kv: kv.user_state.update(file=UNDECODABLE),
        lambda kv: kv.user_state.update({UNDECODABLE: 1}),
        lambda kv: kv.init(UNDECODABLE, ONE),
        lambda kv: kv.log(**{UNDECODABLE: 1}),
        lambda kv: kv.log(**{"x" * 6_000_000: 1}),
    ],
)
def test_a_name_that_cannot_be_sent_is_refused_at_once(call):
    kv = kvstore.create("local")
    kv.user_state["café"] = "日本語 🙂"
    kv.log(**{"précision 🙂": 1})
    with pytest.raises(ParameterError, match="UTF-8") as refusal:
        call(kv)
    assert len(str(refusal.value).encode()) < 500
    assert kv.user_state == {"café": "日本語 🙂"}


@pytest.mark.slow
def test_an_undecodable_directory(make_job, tmp_path):
    def work(kv):
        kv.set_optimizer("sgd", learning_rate=1)
        kv.init("w", ONE)
        for _ in range(3):
            value = kv.pushpull("w", ONE)
            wait_for_snapshot(kv)
        with pytest.raises(CheckpointError, match="cannot be written"):
            kv.save(folder / "missing" / "saved")
        return value.item()

    (folder := tmp_path / UNDECODABLE).mkdir()
    assert make_job(2, checkpoint_dir=str(folder), checkpoint_every=2).parallel(work) == [-5, -5]
    assert make_job(2, resume=resume_text(latest_whole(folder))).parallel(work) == [-9, -9]


@pytest.mark.slow
@pytest.mark.parametrize("state", [{"file": UNDECODABLE}, {UNDECODABLE: np.ones(1)}, {UNDECODABLE: b"bytes"}])
def test_registered_state_keeps_an_undecodable_string(state):
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")
    from kvstore.bindings.torch.checkpoint.serialize import deserialize, serialize

    assert deserialize(serialize(state)) == state
