"""`LocalSteps` refuses a DDP wrapper of its model that it was not given. unknown_wrappers.py has the checks."""

from pathlib import Path

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from tests.launched import run_to_end

pytestmark = pytest.mark.slow


def test_two_processes(tmp_path, preloaded):
    output = run_to_end(*preloaded, str(Path(__file__).with_name("unknown_wrappers.py")), tmp_path)
    assert len(list(tmp_path.glob("done*"))) == 2, output
