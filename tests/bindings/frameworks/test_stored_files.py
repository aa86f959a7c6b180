"""The files in `stored/` load in every later release. `tests/resume` has whole checkpoints, also of older formats."""

from pathlib import Path

import pytest

from kvstore.errors import CheckpointError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.frameworks.compressor import Compressor  # noqa: E402
from kvstore.bindings.frameworks.framework_state import read  # noqa: E402
from kvstore.bindings.frameworks.hook_files import read_hook_file  # noqa: E402
from kvstore.bindings.frameworks.replica_state import ReplicaState  # noqa: E402
from kvstore.bindings.torch.checkpoint.random_state import set_global_state  # noqa: E402
from kvstore.bindings.torch.checkpoint.serialize import load_states, save_states, serialize  # noqa: E402
from kvstore.bindings.torch.ddp.job.job import RankInJob  # noqa: E402

pytestmark = pytest.mark.slow

STORED = Path(__file__).with_name("stored")


@pytest.fixture
def compressor(monkeypatch):
    """That of rank 0 of 2."""
    monkeypatch.setattr(torch.distributed, "get_rank", lambda: 0)
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 2)
    return Compressor({"type": "topk", "ratio": 0.5})


def test_a_hook_file_of_version_1_loads(compressor):
    compressor.restore(STORED)
    (state,) = compressor.save_dict(collective=False)
    assert state["parameters"]["weight"]["round"] == 3
    assert state["memory"]["weight/0"]["residual"].tolist() == [1, 0, 2, 0]


def test_a_hook_file_that_cannot_be_read_or_written_is_named(compressor, tmp_path):
    file = tmp_path / "codec_hook.0.0.safetensors"
    with pytest.raises(CheckpointError, match=f"{file.name} cannot be read: .*No such file"):
        read_hook_file(file)
    save_states({"version": 1, "hook": {}}, file)
    with pytest.raises(CheckpointError, match=f"{file.name} cannot be read: it does not contain the state of a hook"):
        compressor.restore(tmp_path)
    with pytest.raises(CheckpointError, match=f"{file.name} cannot be written"):
        compressor.save(file / "folder")


def test_a_checkpoint_from_before_compression_was_added_loads(compressor, caplog):
    compressor.restore_dict(None)
    assert not compressor.save_dict(collective=False)[0]["memory"] and not caplog.messages


def test_the_checkpoint_of_another_machine_loads_without_its_error_feedback(compressor, monkeypatch, caplog):
    state, _ = read_hook_file(STORED / "codec_hook.0.0.safetensors")
    monkeypatch.setattr(compressor, "_spans_groups", True)
    monkeypatch.setattr("kvstore.bindings.frameworks.compressor.rank_in_job", lambda: RankInJob(1, 2))
    compressor.restore_dict([state])
    (restored,) = compressor.save_dict(collective=False)
    assert (restored["parameters"]["weight"]["round"], restored["memory"]) == (3, {})
    assert "the checkpoint lacks the state of rank 1 of 2" in caplog.text


def test_a_replica_state_of_version_2_loads():
    weight, scaler = torch.nn.Parameter(torch.zeros(2)), torch.amp.GradScaler("cpu")
    optimizer = torch.optim.SGD([weight], 1.0)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 1.0)
    load_states(ReplicaState([optimizer], [scheduler], scaler), STORED / "replica_state_v2.safetensors")
    assert optimizer.state[weight]["momentum_buffer"].tolist() == [1, 2]
    assert (optimizer.param_groups[0]["lr"], scheduler.last_epoch, scaler.get_scale()) == (0.25, 1, 8)


def test_a_later_replica_state_is_refused():
    with pytest.raises(CheckpointError, match=r"has version 3.*upgrade gradkv"):
        ReplicaState([], [], None).load_state_dict({"version": 3})


def test_a_framework_state_of_version_1_loads():
    data = (STORED / "framework_state_v1.safetensors").read_bytes()
    parts, generators = read(data, position=0)
    assert parts == {"scaler": {"scale": 8.0}} and read(data, position=1) == (parts, None)
    set_global_state(generators)
    assert torch.equal(torch.rand(3), torch.rand(3, generator=torch.Generator().manual_seed(5)))


def test_a_later_framework_state_is_refused():
    with pytest.raises(CheckpointError, match=r"has version 2.*upgrade gradkv"):
        read(serialize({"version": 2}), position=0)
