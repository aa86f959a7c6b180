"""The commands of docs/how_to/tools.md train a notebook that was not exported."""

from importlib.util import find_spec

import pytest

from tests.docs.printed_job import run_printed_job
from tests.launched import TIMINGS

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        not all(map(find_spec, ["transformers", "IPython", "nbformat"])),
        reason="pip install '.[huggingface,test-notebook]' in a clone",
    ),
]

SETUP = """
import torch, transformers
model = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=256, n_embd=8, n_layer=1, n_head=1))
data = [{"input_ids": row, "labels": row} for row in torch.arange(256).unfold(0, 8, 1)]
args = transformers.TrainingArguments(
    "out", max_steps=24, per_device_train_batch_size=2, gradient_accumulation_steps=4, use_cpu=True
)
trainer = transformers.Trainer(model, args, train_dataset=data)
"""
CELLS = ["%%capture\n!python -m pip --version > pip.txt", SETUP, "%time trainer.train()", "trainer.save_model()"]


def test_two_machines_share_the_work_of_a_notebook_with_magics(tmp_path):
    from nbformat import v4

    notebook = v4.new_notebook(cells=[v4.new_markdown_cell("Some prose."), *map(v4.new_code_cell, CELLS)])
    folders = first, other = tmp_path / "first", tmp_path / "other"
    for folder in folders:
        folder.mkdir()
        (folder / "train.ipynb").write_text(v4.writes(notebook))
    outputs = run_printed_job("tools.md", "Run a notebook", folders, IPYTHONDIR=str(tmp_path), **TIMINGS)
    assert "24 steps trained, 24 asked for" in outputs[0] and "worker 1 on 50 %" in outputs[0], outputs[0]
    assert f"'epoch': '{192 / 249:.4f}'" in outputs[0], "one machine's 192 samples"
    assert all("attached LocalStepsCallback" in output for output in outputs)
    assert all((folder / "pip.txt").read_text().startswith("pip ") for folder in folders)
    assert (first / "out/model.safetensors").read_bytes() == (other / "out/model.safetensors").read_bytes()
