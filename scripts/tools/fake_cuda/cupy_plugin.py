"""Fails each test during which `stream_check` has found a fault. scripts/with-fake-cupy gives this plugin to pytest."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.tools.fake_cuda.cupy_adapter.stream_check import FAULTS_FILE


def pytest_configure(config: pytest.Config) -> None:
    """Give this process of pytest a file for faults. The processes that its tests start inherit the variable."""
    descriptor, os.environ[FAULTS_FILE] = tempfile.mkstemp(prefix="gradkv-stream-faults-")
    os.close(descriptor)
    config.add_cleanup(Path(os.environ[FAULTS_FILE]).unlink)


def take_faults() -> list[str]:
    """Return the different faults since the last call."""
    path = Path(os.environ[FAULTS_FILE])
    faults = sorted(set(path.read_text().splitlines()))
    path.write_text("")
    return faults


@pytest.fixture(autouse=True)
def _check_streams() -> Iterator[None]:
    yield
    if faults := take_faults():
        pytest.fail("\n".join(["gradkv has used a wrong CUDA stream:", *faults]), pytrace=False)
