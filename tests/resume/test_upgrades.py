"""A job that an earlier release stopped half-way resumes with the same commands, and ends with the right counts."""

import sys
from collections import Counter
from importlib.util import find_spec

import pytest

from tests.resume.two_machines import unpack
from tests.resume.upgrades import ARCHIVES, OPTIONS, finish

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not find_spec("transformers"), reason="it needs transformers")]

OTHER_STEPS = {"330f7f55-accelerate"}
"""Version 0.7.0 divided accelerate's accumulation by default, so it took more steps on the same samples."""
OTHER_LOSS = {
    "4f08a38d-accelerate": 0.276,
    "4f08a38d-trainer": 0.138,
    "6a4df027-accelerate": 0.140,
    "9bd98216-accelerate": 0.140,
}
"""The final losses that the current scaling rule changes. The releases' own reached 0.331, 0.166 and twice 0.147."""


def column(report, name):
    return [step[name] for step in report["steps"]]


@pytest.mark.parametrize("name", sorted(path.name.partition(".")[0] for path in ARCHIVES.glob("*.tar.xz")))
def test_the_job_trains_on_the_rest_of_its_data(name, preloaded, forked_trainers, tmp_path):
    expected, loop = unpack(name, tmp_path, ARCHIVES), name.partition("-")[2]
    python = [sys.executable] if "--local-steps" in OPTIONS[loop] else preloaded  # it has imported the Trainer
    reports, output = finish(python, tmp_path, loop)

    trained = Counter()
    for report, before, recorded in zip(reports, expected["before"], expected["after"], strict=True):
        first = report["steps"][0]
        for key in ("step", "rate", "loss"):
            assert first[key] == pytest.approx(column(recorded, key)[0], rel=1e-5) != 0, key
        if name not in OTHER_STEPS:
            assert column(report, "step") == column(recorded, "step")
            assert column(report, "rate") == pytest.approx(column(recorded, "rate"))
            assert report["loss"] == pytest.approx(OTHER_LOSS.get(name, recorded["loss"]), rel=0.02)
        assert column(report, "rate")[-1] < first["rate"] / 10 and report["loss"] < first["loss"]
        for step in (*(step for step in before["steps"] if step["step"] < first["step"]), *report["steps"]):
            trained.update(step["samples"])
    assert trained == dict.fromkeys(range(320), 3)
    assert "the job has succeeded: 960 samples trained, 960 asked for" in output
    assert reports[0]["weights"] == reports[1]["weights"]
