"""Compiled kernels are found again, whatever cannot be written; and only where nobody else can put code."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from kvstore.compression.kernels.cpu.pointers import private_folder

READ_ONLY = """
import os, tempfile
from numba.core import caching
ensure = caching._CacheLocator.ensure_cache_path
def only_temporary(self):
    if not self.get_cache_path().startswith(tempfile.gettempdir()):
        raise PermissionError("read-only")
    ensure(self)
caching._CacheLocator.ensure_cache_path = only_temporary
import numpy as np
from kvstore.compression.kernels.cpu import dense
dense.max_abs(np.ones(9, np.float32))
print(sum(dense.max_bits.stats.cache_hits.values()))
"""


def test_a_second_process_compiles_nothing_though_installation_and_home_are_read_only(tmp_path: Path) -> None:
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    environment.pop("NUMBA_CACHE_DIR", None)

    def hits() -> str:
        command = [sys.executable, "-c", READ_ONLY]
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=True).stdout.strip()

    assert (hits(), hits()) == ("0", "1")


def test_a_folder_that_others_can_write_is_not_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    folder = private_folder()
    assert folder is not None and folder.parent == tmp_path and private_folder() == folder
    folder.chmod(0o770)
    assert private_folder() is None
    folder.rmdir()
    folder.symlink_to(tmp_path)
    assert private_folder() is None
    folder.unlink()
    folder.write_text("a file")
    assert private_folder() is None
