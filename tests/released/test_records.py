"""The guides' programs are frozen and have results, and the comparison with those results notices a change."""

import json
import re

import pytest

from tests.docs.markdown import python_blocks
from tests.launched import ROOT
from tests.released.guides import PROGRAMS, freeze, new_programs
from tests.released.running import differences

RECORDED = {"steps": [9], "batches": [18], "samples": [72], "distinct models": 1, "printed": [["epoch 2: loss 0.400"]]}


def test_each_program_of_the_guides_is_frozen_and_has_results():
    assert [*new_programs()] == [], "run python -m tests.released.record"
    for program in PROGRAMS.glob("*/train.py"):
        assert json.loads(program.with_name("results.json").read_text())


@pytest.mark.parametrize(("page", "counts"), [("huggingface", [2, 2]), ("accelerate", [3, 4]), ("lightning", [2])])
def test_a_guide_adds_only_a_few_lines_to_a_script(page, counts):
    blocks = python_blocks((ROOT / f"docs/how_to/{page}.md").read_text())
    assert [block.count("  # added") for block in blocks if block.startswith("# ")] == counts


def test_the_lines_for_local_steps_in_the_lightning_guide_give_a_frozen_program():
    program, replacement = python_blocks((ROOT / "docs/how_to/lightning.md").read_text())
    lines = iter(filter(None, replacement.splitlines()))
    code = re.sub(r".*# added", lambda _: next(lines), program)
    assert code in [path.read_text() for path in PROGRAMS.glob("lightning_*/train.py")] and not [*lines]


def test_a_rewritten_program_is_added_and_the_released_one_stays(tmp_path):
    released = "import kvstore\nkv = kvstore.create('local')\nprint(kv.rank)\n"
    rewritten, fragment = released.replace("rank", "round"), released + "model.train()\n"
    (programs := tmp_path / "programs").mkdir()
    for code in (released, released + "# a comment\n", fragment, rewritten):
        (tmp_path / "README.md").write_text(f"```python\n{code}```\n")
        freeze(tmp_path, programs)
    assert [path.read_text() for path in sorted(programs.glob("*/train.py"))] == [released, rewritten]


@pytest.mark.parametrize("change", [{"steps": [8]}, {"samples": [72, 72]}, {"distinct models": 2}, {"printed": [[]]}])
def test_counts_must_be_equal(change):
    assert len([*differences(RECORDED | change, RECORDED, adaptive=True)]) == 1


@pytest.mark.parametrize(
    ("line", "if_fixed", "if_adaptive"),
    [
        ("epoch 2: loss 0.4001", True, True),
        ("epoch 2: loss 0.300", False, True),
        ("epoch 2: loss 0.600", False, False),
        ("epoch 2: loss nan", False, False),
        ("epoch 1: loss 0.400", False, False),
    ],
)
def test_only_the_loss_of_an_adaptive_program_may_differ(line, if_fixed, if_adaptive):
    agrees = [not [*differences(RECORDED | {"printed": [[line]]}, RECORDED, adaptive)] for adaptive in (False, True)]
    assert agrees == [if_fixed, if_adaptive]
