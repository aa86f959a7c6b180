"""A job that reads its own data continues a training only with that training's command."""

import sys

import pytest

from kvstore.checkpoint.finished import has_finished
from kvstore.checkpoint.periodic import PeriodicCheckpoint
from tests.launched import ROOT, Commands

SCRIPT = """
import sys, numpy, kvstore
from pathlib import Path
from tests.kvstore.conftest import wait_for_snapshot

api, data, out, steps, *flags = sys.argv[1:]
Path(data).read_text()
kv = kvstore.create("dist_sync")
weights = {"w": numpy.random.default_rng().standard_normal(1000, "float32")}
if api == "store":
    kv.set_optimizer("sgd")
    kv.init("w", weights["w"])
else:
    local = kvstore.LocalSteps(kv, weights, sync_every=1, compression_params=None)
print(f"begins at {kv.round}.")
while kv.round < int(steps):
    kv.pushpull("w", weights["w"]) if api == "store" else local.step(weights)
    wait_for_snapshot(kv)
if "--crash" in flags:
    kv.barrier()
    raise RuntimeError
if api != "store":
    local.finish(weights)
Path(out).write_text(steps)
"""


@pytest.mark.parametrize(
    ("content", "expected"),
    [(b'{"version":1,"jobs":["first","second"]}', True), (b'{"version":1,"jobs":["first"]}', False), (b"\xff", False)],
)
def test_version_1_opens(tmp_path, content, expected):
    (tmp_path / "finished").write_bytes(content)
    assert has_finished(PeriodicCheckpoint(tmp_path, 3, "second", 1)) == expected


@pytest.mark.slow
@pytest.mark.parametrize("api", ["store", "LocalSteps"])
def test_a_crashed_or_finished_training_continues_only_with_its_data(tmp_path, monkeypatch, api):
    def launch(arguments, *options, code=0):
        options = ["-n", 2, "--checkpoint-dir", "saved", "--checkpoint-every", 1, *options]
        with Commands() as commands:
            command = [sys.executable, "train.py", api, *arguments.split()]
            return commands.start_launcher(options, command, PYTHONPATH=str(ROOT)).finish(code)

    def assert_refused(arguments, reason):
        output = launch(arguments, code=1)
        assert "MismatchError" in output and reason in output and "begins at" not in output, output

    monkeypatch.chdir(tmp_path)
    for name, text in {"train.py": SCRIPT, "a.csv": "1", "b.csv": "2"}.items():
        (tmp_path / name).write_text(text)

    launch("a.csv model 4 --crash", code=1)
    assert_refused("b.csv model 4", "that training did not begin with 'b.csv'")
    assert "begins at 3." in launch("a.csv model 6")
    assert "begins at 0." not in launch("a.csv model 9")

    (tmp_path / "a.csv").write_text("3")
    assert_refused("a.csv model 12", "'a.csv' has other content")
    assert "begins at 0." not in launch("b.csv model 12", "--resume", "saved")
