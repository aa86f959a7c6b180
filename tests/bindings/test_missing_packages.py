"""A binding whose package is missing says what to install."""

import runpy
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

BINDINGS = Path(__file__).parents[2] / "bindings"


@pytest.mark.parametrize(
    ("file", "package", "advice"),
    [
        ("c_api/build.py", "cffi", "pip install cffi setuptools"),
        ("ray.py", "ray", r"pip install 'ray\[train\]"),
    ],
)
def test_the_error_names_the_package(file, package, advice, monkeypatch):
    monkeypatch.setitem(sys.modules, package, None)
    with pytest.raises(ImportError, match=advice):
        runpy.run_path(str(BINDINGS / file))


def test_the_trainers_callbacks_need_transformers(monkeypatch):
    base = pytest.importorskip("kvstore.bindings.huggingface.base", exc_type=ImportError)
    monkeypatch.setitem(sys.modules, "transformers", None)
    with pytest.raises(ImportError, match="pip install transformers accelerate"):
        runpy.run_path(base.__file__)


def test_one_of_lightnings_two_packages_is_needed(monkeypatch):
    for name in ("lightning.pytorch", "pytorch_lightning"):
        monkeypatch.delitem(sys.modules, name, raising=False)
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    with pytest.raises(ImportError, match="pip install lightning"):
        runpy.run_path(str(BINDINGS / "lightning/packages.py"))
