"""The entries that gradkv 0.11.0 added to checkpoints load from the files in `stored/`. Never write those again."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from kvstore.errors import CheckpointError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.frameworks import framework_state  # noqa: E402
from kvstore.bindings.frameworks.compressor import Compressor  # noqa: E402
from kvstore.bindings.torch import DistributedOptimizer  # noqa: E402

pytestmark = pytest.mark.slow

STORED = Path(__file__).with_name("stored")


def test_the_models_buffers(make_job):
    """`kv.save` wrote the file after one step with the batch [[1], [3]]."""
    (store,) = make_job().stores
    norm = torch.nn.BatchNorm1d(1)
    optimizer = DistributedOptimizer(torch.optim.SGD(norm.parameters(), 0.1), norm, store)
    optimizer.kvstore.load(STORED / "buffers" / "job")
    assert [buffer.item() for buffer in norm.buffers()] == pytest.approx([0.2, 1.1, 1])


def test_the_mark_of_shared_data():
    assert not Compressor().was_saved_unshared(STORED / "shared_data")
    assert len(list((STORED / "shared_data").iterdir())) == 1


def test_the_problems_of_a_frameworks_entry(monkeypatch):
    """The entry had the parts {"count": 3, "range": range(3)}."""
    data = (STORED / "framework_with_problems.safetensors").read_bytes()
    with pytest.raises(CheckpointError, match="the checkpoint lacks the framework's 'range'"):
        framework_state.read(data, 0)

    monkeypatch.setenv("KVSTORE_ALLOW_MISMATCH", "1")
    assert framework_state.read(data, 0)[0] == {"count": 3}


def test_a_reference_model():
    """The entry has the part "reference model 0" of a linear layer whose weight is 2."""
    pytest.importorskip("transformers", reason="pip install '.[huggingface]' in a clone")
    from kvstore.bindings.huggingface.framework import load_state

    kind = type("SyncRefModelCallback", (SimpleNamespace,), {"__module__": "trl.callbacks"})
    callbacks = [kind(ref_model=torch.nn.Linear(1, 1, bias=False).requires_grad_(False)) for _ in range(2)]
    callbacks[1].ref_model.weight.fill_(5)
    trainer = SimpleNamespace(callback_handler=SimpleNamespace(callbacks=callbacks))
    trainer.accelerator = SimpleNamespace(scaler=None)

    load_state(trainer, framework_state.read((STORED / "framework_with_reference.safetensors").read_bytes(), 0)[0])
    assert [callback.ref_model.weight.item() for callback in callbacks] == [2, 5]  # The second has no part.
