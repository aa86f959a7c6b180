import tempfile
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests import preloaded

IMPORTS = """
import lightning.pytorch
from peft import PeftModel
from transformers import AutoModelForCausalLM, LlamaForCausalLM, Trainer
from trl import SFTTrainer
from kvstore.bindings import accelerate, huggingface, lightning
"""


@pytest.fixture(scope="session")
def python():
    """As `preloaded`, with all frameworks. The programs of other tests must not find TRL imported."""
    for package in ("lightning", "peft", "trl"):
        if find_spec(package) is None:
            pytest.skip(f"{package} is not installed: scripts/test installs it")
    with tempfile.TemporaryDirectory() as folder, preloaded.python(Path(folder), IMPORTS) as command:
        yield command
