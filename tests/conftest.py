"""Seeds the tests, and marks as quick those that `scripts/test` runs without `--all`."""

from __future__ import annotations

import gc
import json
import os
import random
import re
import secrets
import sys
import tempfile
from collections import defaultdict
from collections.abc import Generator, Iterator
from contextlib import ExitStack
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any

import numpy as np
import pytest

from scripts.tools.fake_cuda import counters
from tests.preloaded import SEED, python

REAL = frozenset(("subprocess", "multiprocessing", "zmq", "ZmqTransport", "launch", "torch"))
"""Modules, classes and functions that only a test with processes, sockets or PyTorch uses."""
NEEDS_PACKAGE = re.compile(r"^(\w+ = )?pytest\.importorskip\(", re.MULTILINE)
"""In files of tests that cannot even be read without a large package, such as PyTorch."""
SLOW = frozenset(("slow", "gpu", "processes"))
PRELOADED = "GRADKV_TEST_PRELOADED"
"""Has the command of the fixture `preloaded`, as JSON."""
GC_THRESHOLD = 50_000
"""New objects between two garbage collections. With Python's default, imports and simulations collect all the time."""
MANY_SEEDS = 2
"""Of a test that is repeated for many values of `seed`, so many are quick."""


def pytest_configure(config: pytest.Config) -> None:
    """Choose the seed and start what `preloaded` is for, once for all processes of xdist, which inherit variables."""
    gc.set_threshold(GC_THRESHOLD)
    if "PYTEST_XDIST_WORKER" not in os.environ:
        os.environ[SEED] = str(choose_seed(os.environ.pop("KVSTORE_TEST_SEED", "")))  # workers would warn of that name
        path = str(config.rootpath), os.environ.get("PYTHONPATH")  # the tests' programs import from `tests` too
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, path))
        stack = ExitStack()
        config.add_cleanup(stack.close)
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        os.environ["KVSTORE_STATE_DIR"] = str(Path(folder) / "state")  # no test writes into the user's home
        os.environ[PRELOADED] = json.dumps(stack.enter_context(python(Path(folder))))
    if getattr(config.option, "hypothesis_seed", "") is None:
        from hypothesis import settings

        settings.register_profile("seeded", settings(), derandomize=False)  # its profile for CI would ignore the seed
        settings.load_profile("seeded")
        config.option.hypothesis_seed = os.environ[SEED]


def choose_seed(given: str) -> int:
    if given == "random":
        return secrets.randbits(32)
    if given and not (given.isdecimal() and int(given) < 2**32):
        raise pytest.UsageError(f"KVSTORE_TEST_SEED: got {given!r}; allowed: 'random' or an integer in [0, 2**32)")
    return int(given or 0)


def pytest_terminal_summary(terminalreporter: Any) -> None:
    if seed := int(os.environ[SEED]):
        terminalreporter.write_line(f"KVSTORE_TEST_SEED={seed} repeats this run")


@pytest.fixture(autouse=True)
def _seed_global_generators(request: pytest.FixtureRequest) -> None:
    """Give each test the same random numbers whichever tests ran before it."""
    random.seed(f"{os.environ[SEED]} {request.node.nodeid}")
    np.random.seed(random.getrandbits(32))
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(int(os.environ[SEED]))


@pytest.fixture(autouse=True, scope="module")
def _freeze_earlier_objects() -> None:
    """Hide the packages that earlier files have imported from the garbage collector.

    The Trainer collects in each run, and `LocalSteps` without `optimizer` searches all objects. With the frameworks
    imported, either takes longer than most tests.
    """
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _forget_global_optimizer_hooks() -> Iterator[None]:
    """A `LocalSteps` without `optimizer` observes all optimizers until it is freed, which may be many tests later."""
    yield
    if discovery := sys.modules.get("kvstore.compat.discovery"):
        discovery._ACTIVE_HOOKS.clear()


@pytest.fixture(scope="session")
def preloaded() -> list[str]:
    """The command that runs a program in Python with PyTorch loaded, for the price of one import for all of them."""
    if find_spec("torch") is None:
        pytest.skip("PyTorch is not installed: scripts/test installs it")
    return list(json.loads(os.environ[PRELOADED]))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare the quick tests the import of large packages, and the tests for GPUs that of all other tests."""
    marks = config.option.markexpr
    if marks == "quick" and _needs_package(collection_path):
        return True
    if marks.startswith("gpu") and collection_path.match("test_*.py") and not _may_need_gpu(collection_path):
        return True
    return None


def _may_need_gpu(path: Path) -> bool:
    """Whether the file gives the mark `gpu`, or a fixture in one of its folders does."""
    folders = [folder for folder in path.parents if Path(__file__).parent in folder.parents]
    sources = [path, *(folder / "conftest.py" for folder in folders)]
    return any(source.exists() and "pytest.mark.gpu" in source.read_text() for source in sources)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """The fake CUDA runtime has all that a test needs, so a skip there means that it is broken."""
    report = yield
    if report.skipped and counters.is_active() and item.get_closest_marker("gpu"):
        report.outcome, report.longrepr = "failed", f"skipped on the fake CUDA runtime: {report.longrepr}"
    return report


@cache
def _needs_package(path: Path) -> bool:
    return path.suffix == ".py" and NEEDS_PACKAGE.search(path.read_text()) is not None


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Also mark as `quick` what has no mark of `SLOW` and reaches no name of `REAL`, itself or through a fixture."""
    known: dict[int, bool] = {}
    seeds: defaultdict[str, set[Any]] = defaultdict(set)
    for item in items:
        if not isinstance(item, pytest.Function) or SLOW & {mark.name for mark in item.iter_markers()}:
            continue
        if _needs_package(item.path):  # a quick run does not collect this file
            continue
        if hasattr(item, "callspec") and "seed" in item.callspec.params:
            seen = seeds[item.nodeid.partition("[")[0]]
            seen.add(item.callspec.params["seed"])
            if len(seen) > MANY_SEEDS:
                continue
        fixtures = item._fixtureinfo.name2fixturedefs.values()
        called = [item.function, *(fixture.func for found in fixtures for fixture in found)]
        if not any(_is_real(function, known) for function in called):
            item.add_marker(pytest.mark.quick)
    # What takes long comes first, so that at the end no process waits for another's last test. A file's tests stay
    # together, because they may share a job.
    slow = {item.path for item in items if "slow" in item.keywords}
    real = {item.path for item in items if "quick" not in item.keywords}
    items.sort(key=lambda item: (item.path not in slow, item.path not in real))
    gc.freeze()  # thousands of collected tests would be searched for garbage again and again


def _is_real(called: Any, known: dict[int, bool]) -> bool:
    """Does a function or class of the tests, or one that it names, use a name of `REAL`?"""
    if isinstance(called, type):
        return any(_is_real(member, known) for member in vars(called).values())
    called = getattr(called, "__wrapped__", called)
    if not isinstance(called, FunctionType) or not called.__module__.startswith("tests"):
        return False
    if id(called) not in known:
        known[id(called)] = False  # until its text is read: functions may name each other
        found = set(_names(called.__code__))
        names = found & called.__globals__.keys()
        used = (called.__globals__[name] for name in names)
        needs_package = "importorskip" in found
        known[id(called)] = needs_package or bool(names & REAL) or any(_is_real(other, known) for other in used)
    return known[id(called)]


def _names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names(constant)
