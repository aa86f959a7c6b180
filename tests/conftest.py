"""Seeds and orders the tests, and gives them the same surroundings however pytest was started."""

from __future__ import annotations

import gc
import os
import random
import re
import secrets
import shlex
import signal
import sys
import tempfile
from collections import defaultdict
from collections.abc import Generator, Iterator
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from kvstore.local_steps.unmerged import cancel_check
from kvstore.runtime.thread import avoid_preempting
from kvstore.server.process import MALLOC_ENVIRONMENT
from scripts.tools.fake_cuda import counters
from tests.plugins import failures, gate, skips
from tests.preloaded import GC_THRESHOLD, GRADKV_SERVER, SEED, TRAINER_SERVER, imports, server

QUICK = "not slow and not gpu"
"""What `scripts/test` selects by default."""
NOT_QUICK = re.compile(r"^pytestmark = (.|\n )*pytest\.mark\.(slow|gpu)", re.MULTILINE)
"""Matches a file that has no quick test."""
GATE, REAL_CLOCK = "gate and slow and not gpu", "real_clock and not gpu"
"""What `scripts/test --gate` and `scripts/test --real-clock` select."""
PYTORCH_SERVER = "GRADKV_TEST_PYTORCH_SERVER"
"""The variable with the socket of the fork server for the fixture `preloaded`."""
SPARE_SERVER = "GRADKV_TEST_SPARE_SERVER"
"""The same for the fixture `forked_trainers`."""
FIRST = (
    "cuda", "saves", "combinations", "server/command", "scripts", "server/launch", "spot", "cases/distributed",
    "kvstore/network", "kvstore/launchers", "server/scheduler", "server/status", "bindings", "resume", "whole_job",
)  # fmt: skip
"""Folders whose tests come first, in this order, so that no core is idle. Those that mostly wait run beside the long
ones that compute: saves, scripts and spot. Short files are left for the end."""
MANY_SEEDS = 2
"""Of a test that is repeated for many values of `seed`, so many are quick, and the others slow."""


def pytest_configure(config: pytest.Config) -> None:
    """Choose the seed and start the fork servers, once for all processes of xdist, which inherit variables."""
    for plugin in (failures, gate, skips):
        config.pluginmanager.register(plugin)
    gc.set_threshold(GC_THRESHOLD)
    # The scripts install no bytecode. Unless it is cached, each process takes seconds to compile PyTorch's modules.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    sys.dont_write_bytecode = False
    if "PYTEST_XDIST_WORKER" not in os.environ:
        os.environ[SEED] = str(choose_seed(os.environ.pop("KVSTORE_TEST_SEED", "")))  # workers would warn of that name
        os.environ["KVSTORE_ALLOW_SAME_BATCHES"] = "1"  # many tests give all workers one dataset
        # The tests' programs import from `tests` too.
        path = str(config.rootpath), str(config.rootpath / "tests/preloaded/site"), os.environ.get("PYTHONPATH")
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, path))
        # Both are inherited, and save processor time. Where cores are scarce, a thread of gloo that preempts the owner
        # of its lock spins. By default, malloc maps every large array afresh.
        avoid_preempting()
        os.environ.update(MALLOC_ENVIRONMENT)
        stack = ExitStack()
        config.add_cleanup(stack.close)
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        os.environ["KVSTORE_STATE_DIR"] = str(Path(folder) / "state")  # no test writes into the user's home
        needs_frameworks = _has_all_files(config) and config.option.markexpr != QUICK
        preload = imports.frameworks if needs_frameworks else imports.pytorch
        os.environ[PYTORCH_SERVER] = stack.enter_context(server.started(preload))
        if sys.platform == "linux":  # elsewhere a relay would not find its parent
            os.environ[GRADKV_SERVER] = stack.enter_context(server.started(imports.gradkv))
            os.environ[SPARE_SERVER] = stack.enter_context(server.started(imports.trainers))
    if getattr(config.option, "hypothesis_seed", "") is None:
        from hypothesis import HealthCheck, settings

        # Its profile for CI would ignore the seed. Its default one fails a test that a busy machine has slowed down.
        untimed = {"deadline": None, "suppress_health_check": [HealthCheck.too_slow]}
        settings.register_profile("seeded", settings(), derandomize=False, **untimed)
        settings.load_profile("seeded")
        config.option.hypothesis_seed = os.environ[SEED]


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_setupnodes(config: pytest.Config, specs: list[Any]) -> None:
    """Fork the workers of xdist too, if each would import what the server has."""
    if _has_all_files(config) and sys.platform == "linux" and find_spec("torch"):
        for spec in specs:
            spec.python = shlex.join(server.client_command(os.environ[PYTORCH_SERVER]))


def _has_all_files(config: pytest.Config) -> bool:
    return config.args_source == pytest.Config.ArgsSource.TESTPATHS


def choose_seed(given: str) -> int:
    if given == "random":
        return secrets.randbits(32)
    if given and not (given.isdecimal() and int(given) < 2**32):
        raise pytest.UsageError(f"KVSTORE_TEST_SEED: got {given!r}; allowed: 'random' or an integer in [0, 2**32)")
    return int(given or 0)


def pytest_terminal_summary(terminalreporter: Any) -> None:
    if seed := int(os.environ[SEED]):
        terminalreporter.write_line(f"KVSTORE_TEST_SEED={seed} repeats this run")


@pytest.fixture(autouse=True, scope="session")
def _stop_ignoring_signals() -> None:
    """A script's background job ignores SIGINT, and `nohup` SIGHUP. Tests send both, also to their processes."""
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)  # a handler is not inherited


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

    The Trainer collects in each run. With the frameworks imported, that takes longer than most tests.
    """
    gc.collect()
    gc.freeze()


@pytest.fixture
def default_scheduling() -> Iterator[None]:
    """Undo `avoid_preempting` for a test, and for the threads and processes that it starts."""
    before = os.sched_getscheduler(0)
    os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    yield
    os.sched_setscheduler(0, before, os.sched_param(0))


@pytest.fixture(scope="session")
def preloaded() -> list[str]:
    """The command that runs a program in Python with PyTorch loaded, for the price of one import for all of them."""
    if find_spec("torch") is None:
        pytest.skip("PyTorch is not installed: scripts/test installs it")
    return server.client_command(os.environ[PYTORCH_SERVER])


@pytest.fixture
def forked_trainers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Spare the training scripts of `launch --local-steps` the import of PyTorch, also under `fresh_processes`."""
    if SPARE_SERVER in os.environ:
        monkeypatch.setenv(TRAINER_SERVER, os.environ[SPARE_SERVER])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Apply the mark `fresh_processes`, also to the jobs that the test's fixtures start."""
    with pytest.MonkeyPatch.context() as patch:
        if item.get_closest_marker("fresh_processes"):
            patch.delenv(GRADKV_SERVER, raising=False)
        return (yield)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare the quick tests the import of large packages, and the tests with a rare mark that of all other tests."""
    if not collection_path.match("test_*.py"):
        return None
    marks = config.option.markexpr
    if marks == QUICK and NOT_QUICK.search(collection_path.read_text()):
        return True
    if marks.startswith("gpu") and not _may_need_gpu(collection_path):
        return True
    if marks in (GATE, REAL_CLOCK) and not _gives_mark(collection_path, marks.split()[0]):
        return True
    return None


def _gives_mark(path: Path, mark: str) -> bool:
    return f"mark.{mark}" in path.read_text() or (mark == "gate" and gate.may_have_jobs(path))


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Refuse marks by which a test would drop out of its stage unnoticed, or make the gate depend on the clock."""
    marks = [mark for mark in ("gate", "real_clock") if item.get_closest_marker(mark)]
    if len(marks) == 2:
        pytest.fail("a test of the gate must not depend on the clock: remove `gate` or `real_clock`", pytrace=False)
    if marks and not _gives_mark(item.path, marks[0]):
        pytest.fail(f"its stage collects only the files that contain `pytest.mark.{marks[0]}`", pytrace=False)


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


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    _mark_further_seeds_as_slow(items)
    for item in items:
        if item.get_closest_marker("real_clock"):  # the quick tests are part of the gate
            item.add_marker(pytest.mark.slow)
    items.sort(key=_place_in_order)  # a file's tests stay together: they may share a job
    gc.freeze()  # thousands of collected tests would be searched for garbage again and again


def _place_in_order(item: pytest.Item) -> int:
    for place, folder in enumerate(FIRST):
        if item.nodeid.startswith(f"tests/{folder}/"):
            return place
    return len(FIRST)


def _mark_further_seeds_as_slow(items: list[pytest.Item]) -> None:
    seeds: defaultdict[str, set[Any]] = defaultdict(set)
    for item in items:
        if hasattr(item, "callspec") and "seed" in item.callspec.params:
            seen = seeds[item.nodeid.partition("[")[0]]
            seen.add(item.callspec.params["seed"])
            if len(seen) > MANY_SEEDS:
                item.add_marker(pytest.mark.slow)


@pytest.fixture(autouse=True)
def _excuse_unmerged_steps() -> Iterator[None]:
    """Keep a `LocalSteps` of the main thread that a test has not finished from failing pytest's own exit."""
    yield
    cancel_check()
