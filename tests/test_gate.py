"""The gate runs a job of every framework and binding, and the cheap jobs of threads that test local steps."""

from __future__ import annotations

import re
from importlib.util import find_spec

import pytest

from tests.conftest import GATE, QUICK
from tests.launched import run

pytestmark = [pytest.mark.slow, pytest.mark.gate]

JOBS = {
    "the DDP hook": ("bindings/torch/test_three_ways.py", "hook"),
    "DistributedOptimizer": ("bindings/torch/test_three_ways.py", "optimizer"),
    "LocalSteps": ("bindings/torch/test_three_ways.py", "local_steps"),
    "the Trainer": ("guides/test_programs.py", "huggingface"),
    "accelerate": ("guides/test_programs.py", "accelerate"),
    "Lightning": ("guides/test_programs.py", "lightning"),
    "JAX": ("bindings/test_jax.py", "two_workers"),
    "MXNet's store": ("bindings/test_mxnet_like.py", "dist_sync"),
    "Gluon's Trainer": ("bindings/torch/test_trainer.py", "same_weights"),
    "MXNet's Module": ("bindings/torch/test_module.py", "fit"),
    "the C API": ("bindings/c_api/test_build.py", "over_servers"),
    "launch --local-steps": ("bindings/frameworks/huggingface/test_jobs.py", "without_gradkv"),
    "join": ("bindings/frameworks/huggingface/test_publishing.py", "unchanged_command"),
    "a faulty worker's checkpoint": ("bindings/torch/saving/test_one_step.py", "saves_no_corrupt_state"),
    "discarded samples": ("bindings/torch/local_steps/data/test_sampler.py", "faulty_round"),
    "a pinned job's rule": ("bindings/torch/local_steps/data/test_divide_accumulation.py", "agreement.*pinned"),
}
"""The file of each one's job, and a part of that test's name."""


@pytest.mark.skipif(not find_spec("transformers"), reason="scripts/test --gate installs the frameworks")
def test_each_framework_has_a_job_in_the_gate(preloaded: list[str]) -> None:
    files = sorted({f"tests/{file}" for file, _ in JOBS.values()})
    listed = run(*preloaded[1:], "-m", "pytest", "--collect-only", "-q", "-m", f"({QUICK}) or ({GATE})", *files)
    missing = [
        name for name, (file, part) in JOBS.items() if not re.search(f"^tests/{file}::.*{part}", listed, re.MULTILINE)
    ]
    assert missing == [], listed


def test_a_job_of_threads_is_in_the_gate_unless_it_is_costly(preloaded: list[str]) -> None:
    def collect(marks: str) -> set[str]:
        listed = run(
            *preloaded[1:], "-m", "pytest", "--collect-only", "-q", "-m", marks, "tests/kvstore/local_steps/timing"
        )
        return set(re.findall(r"test_auto_length_jobs\.py::.*", listed))

    in_gate, costly = collect(GATE), collect("costly")
    assert in_gate and costly and not in_gate & costly
