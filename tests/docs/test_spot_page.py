"""The script of the guide to spot machines runs in an elastic job, and leaves a trained model."""

import numpy as np
import pytest
from safetensors.numpy import load_file

from tests.docs.markdown import python_blocks
from tests.launched import ROOT, TIMINGS, run_program
from tests.scripts.test_examples import BOOK, need_hugging_face, write_language_model

pytestmark = pytest.mark.slow


def test_the_trainers_script_trains_and_saves(tmp_path, preloaded):
    need_hugging_face()
    code = python_blocks((ROOT / "docs/how_to/elastic.md").read_text())[0]
    (tmp_path / "train.py").write_text(code.replace("EleutherAI/pythia-14m", "tiny"))
    (tmp_path / "book.txt").write_text(BOOK[:30_000])
    write_language_model(tmp_path / "tiny")
    line = "gradkv launch -n 1 --max-workers 8 --host 127.0.0.1 --checkpoint-dir saved -- python train.py"
    output = run_program(line, tmp_path / "train.py", preloaded, folder=tmp_path, **TIMINGS)
    assert "gradkv join" in output and "samples trained" in output and "gradkv/sent_bytes" not in output
    old, new = (load_file(tmp_path / folder / "model.safetensors") for folder in ("tiny", "finetuned"))
    assert 0 < np.abs(new["transformer.wte.weight"] - old["wte.weight"]).max() < 0.1
