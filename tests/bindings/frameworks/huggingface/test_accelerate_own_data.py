"""Under `gradkv launch`, an accelerate script is refused if it relies on `prepare` to reach the other machines."""

from pathlib import Path

import pytest

from kvstore.config import ALLOW_SAME_BATCHES
from tests.bindings.frameworks.huggingface.test_accelerate import pytestmark  # noqa: F401
from tests.launched import Commands

SCRIPT = str(Path(__file__).with_name("own_data_job.py"))


@pytest.mark.parametrize("method", ["local", "compression"])
def test_only_machines_with_their_own_data_and_one_trained_model_may_train(method, preloaded, monkeypatch, tmp_path):
    monkeypatch.delenv(ALLOW_SAME_BATCHES)
    monkeypatch.chdir(tmp_path)
    with Commands() as commands:
        output = commands.start_launcher(["-n", "2"], [*preloaded, SCRIPT, method]).finish()
    assert output.count("trained on its own data") == 2
