"""What a page imports from gradkv exists, also in fragments of code that no test runs."""

import re
from importlib.util import find_spec

import pytest

from tests.guides.programs import PAGES
from tests.launched import run

pytestmark = pytest.mark.slow

IMPORT = re.compile(r"^ *(from (?:kvstore|gradkv)[\w.]* import (?:\([^)]*\)|.*))", re.MULTILINE)


@pytest.mark.skipif(
    not all(map(find_spec, ("transformers", "lightning", "jax", "ray"))), reason="it needs all frameworks"
)
def test_each_import_of_the_pages_works(preloaded, tmp_path):
    statements = {statement for page in PAGES for statement in IMPORT.findall(page.read_text())}
    assert statements
    (tmp_path / "imports.py").write_text("\n".join(sorted(statements)))
    run(*preloaded[1:], str(tmp_path / "imports.py"))
