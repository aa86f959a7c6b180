"""Each runnable program of README.md and docs/ runs as printed, and achieves what its row of `EXPECTED` says."""

import re
import sys
from collections.abc import Sequence
from importlib.util import find_spec
from typing import NamedTuple

import pytest

from tests.guides.programs import find_programs, run_with_probe


class Expected(NamedTuple):
    """The results of one program, and what it needs beside the page's code.

    Attributes:
        counts: The optimizer steps, batches and samples of each process. Only PyTorch's are counted.
        max_loss: The bound of the loss, with which each process ends its only printed line.
        printed: Without `max_loss`, the lines that the processes print, one process after another.
        models: The number of different values of the variable `model` among the processes.
        before: Code that prepares the input. A comment in it may name the command.
        after: Code that prints or checks further results.
    """

    processes: int
    counts: tuple[int, int, int] = (0, 0, 0)
    max_loss: float | None = None
    printed: Sequence[str] = ()
    models: int = 1
    before: str = ""
    after: str = ""


BOOK_AND_MODEL = """
# gradkv launch -n 1 --max-workers 8 --host 127.0.0.1 --checkpoint-dir saved -- python train.py
from pathlib import Path
from tests.scripts.test_examples import write_language_model

Path("book.txt").write_text(" ".join(f"{number} is followed by {number + 1}." for number in range(1200)))
Path("EleutherAI").mkdir()
write_language_model(Path("EleutherAI/pythia-14m"))  # a folder takes precedence over the Hub
"""
SAVED_MODEL = """
old, new = (AutoModelForCausalLM.from_pretrained(folder).transformer.wte.weight for folder in (name, "finetuned"))
assert torch.equal(new, model.transformer.wte.weight.cpu()) and 0 < (new - old).abs().max() < 0.1
print(f"loss {trainer.state.log_history[-1]['train_loss']:.3f}")
"""
BEFORE_FIT = """
from tests.guides import lightning_checks
lightning_checks.prepare(PYTHON)
"""
AFTER_FIT = """
assert trainer.global_step == 25
with torch.no_grad():
    print(f"loss {model.training_step(data):.3f}")
lightning_checks.check_traffic_and_logs(trainer, model)
"""
QSVRG_LINES = [
    f"epoch {epoch + 1}: error {error}, {bits[epoch]} bits sent"
    for bits in (
        [15136, 15232, 15472, 15064, 15112, 15152, 15232, 15008],
        [15240, 15152, 15296, 15120, 15120, 15048, 15112, 15024],
    )
    for epoch, error in enumerate([1.4332, 0.8566, 0.5598, 0.3568, 0.2285, 0.1449, 0.1014, 0.0729])
]

# Where gradkv chooses the codec or the length of the rounds, `max_loss` is a quarter plus 0.002 above the usual loss.
EXPECTED = {
    "README-1": Expected(4, printed=["mean square 0.0128"] * 4),
    "how_to/accelerate-1": Expected(2, (64, 64, 2048), max_loss=0.067),
    "how_to/accelerate-2": Expected(2, (64, 64, 2048), max_loss=0.058),
    "how_to/codecs-1": Expected(2, printed=["1.00"] * 2),
    "how_to/codecs-2": Expected(2, printed=QSVRG_LINES),
    "how_to/ddp_hook-1": Expected(2, (100, 100, 3200), max_loss=0.002),
    "how_to/fsdp2-1": Expected(4, (100, 100, 3200), max_loss=0.002, models=2),  # the two shards of one model
    "how_to/huggingface-1": Expected(2, (45, 45, 360), max_loss=0.122),
    "how_to/huggingface-2": Expected(2, (45, 45, 180), max_loss=0.306),
    "how_to/internet-1": Expected(1, (57, 57, 456), max_loss=8.8, before=BOOK_AND_MODEL, after=SAVED_MODEL),
    "how_to/lightning-1": Expected(
        2, (25, 25, 800), max_loss=0.103, before="# torchrun --nproc-per-node 2 train.py" + BEFORE_FIT, after=AFTER_FIT
    ),
    "how_to/lightning-local-steps": Expected(2, (25, 25, 800), max_loss=0.084, before=BEFORE_FIT, after=AFTER_FIT),
    "how_to/local_steps-1": Expected(2, (500, 500, 16000), max_loss=0.002),
    "how_to/mxnet-1": Expected(2, printed=["2.0"] * 2),
    "how_to/mxnet-2": Expected(2, (0, 100, 3200), max_loss=0.0001),  # the servers run the optimizer
    "how_to/mxnet-3": Expected(2, (200, 200, 6400), max_loss=0.0001),
    "how_to/sparse-1": Expected(2, (100, 100, 6400), max_loss=0.002),
    "how_to/sparse-2": Expected(
        2, printed=["[7, 8, 900] [-1.0, 0.0, -0.5]"] * 2, before="# gradkv launch -n 2 -- python train.py\n"
    ),
    "how_to/store-1": Expected(2, printed=["0.90"] * 2),
    "how_to/store-2": Expected(2, (100, 100, 3200), max_loss=0.002),
    "how_to/store-3": Expected(2, max_loss=0.002),
    "how_to/torch-1": Expected(2, (100, 100, 3200), max_loss=0.002),
    "how_to/write_a_codec-2": Expected(2, printed=["[  0.   2. -20.   0.]"] * 2),
}
MODULES = {"how_to/write_a_codec-1": "scale8.py"}
"""The blocks that another program imports, and their files."""
RUN_ELSEWHERE = {"begin/concepts-1"}
"""`tests/docs/test_pages.py` runs this one, and compares it with its picture."""

PROGRAMS = dict(find_programs())
FRAMEWORKS = re.compile(r"^(?:from|import) (torch|transformers|accelerate|lightning|jax|optax)\b", re.MULTILINE)


def with_marks(name):
    """The gate runs the frameworks' programs. README's starts as it does for a new user."""
    if name.startswith("README"):
        return pytest.param(name, marks=pytest.mark.fresh_processes)
    in_gate = re.search("huggingface|accelerate|lightning", name) or "import jax" in PROGRAMS.get(name, "")
    return pytest.param(name, marks=pytest.mark.gate if in_gate else ())


def test_each_program_has_an_expectation():
    assert sorted(PROGRAMS) == sorted([*EXPECTED, *MODULES, *RUN_ELSEWHERE])


@pytest.mark.slow
@pytest.mark.parametrize("name", [with_marks(name) for name in EXPECTED])
def test_program(name, tmp_path, request):
    expected = EXPECTED[name]
    code = expected.before + PROGRAMS[name] + expected.after
    for package in (packages := FRAMEWORKS.findall(code)):
        if not find_spec(package):
            pytest.skip(f"{package} is not installed")
    for block, file in MODULES.items():
        (tmp_path / file).write_text(PROGRAMS[block])

    python = request.getfixturevalue("preloaded") if "torch" in packages else [sys.executable]
    reports, output = run_with_probe(code, python, tmp_path, kernels="auto" if name.startswith("README") else "numba")

    assert [tuple(report["counts"]) for report in reports] == [expected.counts] * expected.processes, output
    assert len({report["model"] for report in reports}) == expected.models, output
    if expected.max_loss is None:
        assert [line for report in reports for line in report["printed"]] == expected.printed, output
    else:
        for (line,) in (report["printed"] for report in reports):
            assert float(line.partition("loss ")[2]) <= expected.max_loss, output

    assert [warning for report in reports for warning in report["warnings"]] == []
    assert "single process" not in output and "identical updates" not in output
    if "--max-workers" in expected.before:
        assert "gradkv join" in output and "samples trained" in output and "gradkv/sent_bytes" not in output
