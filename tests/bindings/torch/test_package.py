"""What `kvstore.bindings.torch` offers, and what it says where PyTorch is missing."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[3]
WITHOUT_TORCH = "import sys; sys.modules['torch'] = None\n"


def run(code: str, folder: Path, *options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *options, "-c", code]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


def test_import_without_torch_names_the_extra() -> None:
    done = run(f"{WITHOUT_TORCH}import kvstore.bindings.torch", ROOT)
    assert done.returncode == 1
    last = done.stderr.strip().splitlines()[-1]
    assert last == ("ImportError: kvstore.bindings.torch requires PyTorch: pip install torch")


def test_exports() -> None:
    pytest.importorskip("torch", reason="PyTorch is not installed")
    from kvstore.bindings import torch as binding

    assert all(callable(getattr(binding, name)) for name in binding.__all__)
    assert len(binding.__all__) == 14


def test_imports_without_the_modules_that_windows_lacks() -> None:
    pytest.importorskip("torch", reason="PyTorch is not installed")
    hidden = "import sys, torch; sys.modules.update(dict.fromkeys(['fcntl', 'resource', 'pwd', 'termios']))\n"
    done = run(f"{hidden}from kvstore.bindings.torch import codec_hook", ROOT)
    assert done.returncode == 0, done.stderr
