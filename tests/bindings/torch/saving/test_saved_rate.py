"""`Trainer.load_states` restores the learning rate of an optimizer in the store, and says so."""

import pytest

torch = pytest.importorskip("torch")

from kvstore.bindings.torch import Trainer  # noqa: E402

pytestmark = pytest.mark.slow


def test_the_saved_rate_replaces_the_scripts_with_a_message_that_names_both(tmp_path, caplog):
    caplog.set_level("INFO", "kvstore")
    saved, resumed = (Trainer(torch.nn.Linear(1, 1), "sgd", {"learning_rate": 1.0}, "local") for _ in range(2))
    saved.set_learning_rate(0.5)
    saved.save_states(tmp_path / "states")

    resumed.load_states(tmp_path / "states")
    assert resumed.learning_rate == 0.5
    assert "which has learning_rate=0.5; the script's has learning_rate=1.0" in caplog.text
