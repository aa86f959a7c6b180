"""TRL's own commands under `launch --local-steps`, with a pretrained model."""

import os
import shlex
import sys
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

import pytest

from scripts.tools.unchanged.scenario import PROBE, run
from scripts.tools.unchanged.tools import TOOLS

pytestmark = [
    pytest.mark.slow,
    pytest.mark.fresh_processes,
    pytest.mark.usefixtures("forked_trainers"),
    pytest.mark.skipif(not find_spec("trl"), reason="pip install '.[trl]' in a clone"),
]


@pytest.mark.parametrize("name", ["trl-sft", "trl-qlora", "trl-dpo"])
def test_two_machines_train_one_model_through_a_join_a_preemption_and_a_resume(name, preloaded, tmp_path):
    if TOOLS[name].is_quantized and not find_spec("bitsandbytes"):
        pytest.skip("pip install '.[test-8bit]' in a clone")
    program = tmp_path / "load.py"
    program.write_text(shlex.split(TOOLS[name].load)[-1])
    tool = replace(TOOLS[name], load=shlex.join([*preloaded, str(program)]))

    # On a loaded machine, measured times can make one round as long as the whole job, which then repeats more samples.
    tool = replace(tool, variables=tool.variables | {"KVSTORE_TIMINGS": '{"step": 1, "exchange": 1}'})
    if name != "trl-sft":  # README's command starts exactly as it does for users
        tool = replace(tool, variables=tool.variables | {"PYTHONPATH": f"{os.environ['PYTHONPATH']}:{PROBE}"})
    assert run(tool, Path(sys.executable), tmp_path).startswith("one model, 2.")
