"""Every way to save resumes the training, in every binding that offers it, also from each earlier format."""

from functools import cache
from importlib.util import find_spec

import numpy as np
import pytest

from tests.resume.formats import distinct, read_cases
from tests.resume.jobs import RELEASES, cases, needs_process_group, train_in_process_group, train_in_threads
from tests.resume.trainings import Case

pytestmark = pytest.mark.slow

CURRENT = "current"
PACKAGES = {"store": "numpy", "array": "numpy", "huggingface": "transformers"}
PACKAGES |= {name: name for name in ("accelerate", "lightning")}
"""The package that a binding needs, by the first word of its name; for the others it is PyTorch."""

FILES = {path.name.partition(".")[0]: read_cases(path) for path in sorted(RELEASES.glob("*.tar.xz"))}
RECORDED = [(release, Case(*name.split("-"))) for release, name in distinct(FILES)]
ALL = [*((CURRENT, case) for case in cases()), *RECORDED]


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """Has a folder `VERSION/CASE` for each case; those of releases hold their checkpoints."""
    root = tmp_path_factory.mktemp("resume")
    for case in cases():
        (root / CURRENT / str(case)).mkdir(parents=True)
    for release, case in RECORDED:
        for name, data in FILES[release][str(case)].items():
            target = root / release / str(case) / name
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_bytes(data)
    return root


@cache
def run_process_group(binding, root, python):
    """Run all cases of a binding in two jobs: one saves, the other resumes. Return the failure, if any."""
    own = [root / version / str(case) for version, case in ALL if case.binding == binding and needs_process_group(case)]
    try:
        train_in_process_group(python, [folder for folder in own if folder.parent.name == CURRENT], False, root)
        train_in_process_group(python, own, True, root)
    except AssertionError as failure:
        return failure
    return None


@pytest.mark.parametrize(("version", "case"), ALL, ids=str)
def test_a_resumed_run_ends_with_the_weights_of_the_uninterrupted_run(version, case, root, request):
    package = PACKAGES.get(case.binding.partition("_")[0], "torch")
    if find_spec(package) is None:
        pytest.skip(f"{package} is not installed")
    folder = root / version / str(case)
    if needs_process_group(case):
        if failure := run_process_group(case.binding, root, tuple(request.getfixturevalue("preloaded"))):
            raise failure
    else:
        if version == CURRENT:
            train_in_threads(case, folder, resumes=False)
        train_in_threads(case, folder, resumes=True)
    for rank in range(2):
        expected, resumed = (np.load(folder / f"{name}.{rank}.npy") for name in ("expected", "resumed"))
        tolerance = 0 if version == CURRENT else 1e-5  # a release's run may have used another CPU and PyTorch
        np.testing.assert_allclose(resumed, expected, rtol=0, atol=tolerance, equal_nan=False)
