"""The package's two names, its imports and its version."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

import kvstore
from tests.preloaded import imports

ROOT = Path(__file__).resolve().parents[1]


@pytest.mark.parametrize("order", ["gradkv, kvstore", "kvstore, gradkv"])
def test_gradkv_and_kvstore_are_the_same_modules(order):
    program = f"""
for name in "{order}".split(", "):
    __import__(f"{{name}}.bindings.flat")
import {order}
from gradkv import create
from gradkv.compression.registry import register
from gradkv.distributed.store import DistStore
assert gradkv is kvstore and create is kvstore.create
assert register is kvstore.compression.registry.register
assert DistStore is kvstore.distributed.store.DistStore
print(gradkv.bindings.flat.__name__)
"""
    ended = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=False)
    assert (ended.stdout, ended.stderr) == ("kvstore.bindings.flat\n", "")


def test_a_missing_submodule_is_reported_by_the_name_that_was_asked_for():
    with pytest.raises(ModuleNotFoundError, match=r"gradkv\.missing"):
        import gradkv.missing  # noqa: F401


@pytest.mark.slow
def test_running_the_module_runs_the_command():
    ended = subprocess.run([sys.executable, "-m", "gradkv", "lunch"], capture_output=True, text=True, timeout=120)
    assert ended.returncode == 2 and "No such command 'lunch'" in ended.stderr


def test_the_version_is_the_first_in_the_changelog():
    newest = re.search(r"^## (.*)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)[1]
    assert kvstore.__version__ == newest


@pytest.mark.slow
@pytest.mark.fresh_processes
def test_the_preloaded_modules_are_imported_without_warnings():
    """A fork server imports them before pytest turns warnings into errors."""
    for framework in ("transformers", "accelerate"):
        pytest.importorskip(framework, reason="pip install '.[huggingface]' in a clone")
    names = [name for name in imports.GRADKV + imports.PYTORCH + imports.HUGGING_FACE if name.startswith("kvstore")]
    subprocess.run([sys.executable, "-W", "error", "-c", f"import {', '.join(names)}"], cwd=ROOT, check=True)
