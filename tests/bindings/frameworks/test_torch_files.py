"""Files of `torch.save` from earlier releases load only where that cannot run code."""

import io
from pathlib import Path

import pytest

from kvstore.errors import CheckpointError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.migrations.torch_files import load_pickled  # noqa: E402

pytestmark = pytest.mark.slow


def saved(state):
    torch.save(state, file := io.BytesIO())
    return io.BytesIO(file.getvalue())


@pytest.mark.parametrize("version", ["2.6.0", "2.6.0+cpu", "2.10.0"])
def test_tensors_load_with_a_safe_pytorch(version, monkeypatch):
    file = saved({"step": torch.tensor(3)})
    monkeypatch.setattr(torch, "__version__", type(torch.__version__)(version))
    assert load_pickled(file, "old.pt") == {"step": 3}


def test_an_unsafe_pytorch_is_refused(monkeypatch):
    file = saved({})
    monkeypatch.setattr(torch, "__version__", type(torch.__version__)("2.5.1+cu121"))
    with pytest.raises(
        CheckpointError, match=r"old\.pt was written with torch\.save.*2\.5\.1.*upgrade to PyTorch 2\.6"
    ):
        load_pickled(file, "old.pt")


def test_other_objects_are_refused():
    with pytest.raises(CheckpointError, match=r"old\.pt cannot be read"):
        load_pickled(saved(Path("a")), "old.pt")
