"""`scripts/bench/slow_links.py`, with a tiny model. The tests check bytes, which do not depend on the clock."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.scripts.test_network import needs_root

pytest.importorskip("transformers")

from scripts.bench import systems

pytestmark = pytest.mark.slow
SCRIPT = Path(systems.__file__).with_name("slow_links.py")


def step_table(*arguments):
    """Run `step`, and return its wall, CPU and busy seconds and its megabytes, by system and rate."""
    tiny = ["--model", "tiny", "--pixels", "16", "--rounds", "2", "--turns", "1"]
    command = [sys.executable, SCRIPT, "step", *tiny, *arguments]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=300).stdout
    rows = [[cell.strip() for cell in line.split("│")[1:-1]] for line in output.splitlines() if line.startswith("│")]
    return {(name, rate): [float(figure) for figure in figures] for name, rate, *figures in rows}


def megabytes_of_gradients():
    return sum(parameter.nbytes for parameter in systems.resnet("tiny").parameters()) / 1e6


@needs_root
def test_a_step_sends_the_gradients_once_at_each_rate():
    table = step_table("--only", "one machine", "--only", "DDP", "--rate", "1000", "--rate", "2500")

    assert [*table] == [("one machine", "-"), ("DDP", "1000"), ("DDP", "2500")]
    sent = [megabytes for *_, megabytes in table.values()]
    assert sent == pytest.approx([0, megabytes_of_gradients(), megabytes_of_gradients()], abs=0.02)


@needs_root
def test_servers_compress_gradients_that_no_model_computed():
    table = step_table("--only", "servers, auto", "--rate", "1000", "--device-time", "0")

    *_, sent = table["servers, auto", "1000"]
    assert megabytes_of_gradients() / 16 < sent < megabytes_of_gradients() / 3


def test_the_sleeping_model_spends_a_third_of_its_time_in_the_forward_pass(monkeypatch):
    sleeps = []
    monkeypatch.setattr(systems, "_sleep", sleeps.append)

    loss = systems.OnlyWeights([(2, 3, 1, 1), (4,)], seconds=3)()
    assert sleeps == [1]
    loss.backward()
    assert sleeps == [1, 1, 1]


@needs_root
def test_the_benchmark_of_pulls_counts_the_bytes_of_lossless_ones(monkeypatch):
    monkeypatch.setenv("KVSTORE_TIMINGS", '{"step": 1}')  # so that the clock does not decide on the form
    options = ["--rate", "1000", "--one-server", "--codec", "int8", "--keys", "2", "--rounds", "1"]
    command = [sys.executable, SCRIPT.with_name("pulls.py"), *options]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=300).stdout

    codec, pushed, received, *_ = output.splitlines()[-1].strip("| ").split(" | ")
    assert (codec, float(pushed)) == ("int8", pytest.approx(8.125, abs=0.01))
    assert 8.125 < float(received) < 9
